%% A worker that grants one turn, and then does what a real one does only at rare moments.
-module(fake_worker).

-export([start_pg/0, start/2]).

start_pg() ->
    {ok, _} = pg:start(pg),
    nil.

start(Function, Behaviour) ->
    Group = {barnacle_jobs, 1, binary_to_atom(<<"remote:", Function/binary>>)},
    ok = pg:join(Group, spawn(fun() -> serve(Behaviour) end)),
    nil.

serve(Behaviour) ->
    {Caller, Options} = receive {_, 1, Pid, {open, Map}} -> {Pid, Map} end,
    Send = fun(Body) -> Caller ! {'$barnacle_jobs', 1, self(), Body} end,
    Send({grant, 1, 1, 1000, 1000}),
    Id = receive {_, 1, Caller, {run, 1, [{JobId, _, _}], _}} -> JobId end,
    case Behaviour of
        reply_with_time_left ->
            Send({results, [{Id, ok, term_to_binary(maps:get(time_left, Options)), #{}}], 1});
        hold -> ok;
        exit -> exit(normal);
        return -> Send({returned, [Id]})
    end,
    timer:sleep(infinity).
