%% A worker that grants one turn, and then does what a real one does only at rare moments.
-module(fake_worker).

-export([start_pg/0, start/2, start_many/3, count_unasked/1]).

start_pg() ->
    {ok, _} = pg:start(pg),
    nil.

start(Function, Behaviour) -> start_many(Function, Behaviour, 1).

start_many(Function, Behaviour, Count) ->
    Workers = [spawn(fun() -> serve(Behaviour) end) || _ <- lists:seq(1, Count)],
    ok = pg:join(group(Function), Workers),
    nil.

%% A worker leaves a reservation in its mailbox.
count_unasked(Function) ->
    Workers = pg:get_members(group(Function)),
    length([Pid || Pid <- Workers, process_info(Pid, messages) =:= {messages, []}]).

group(Function) -> {barnacle_jobs, 1, binary_to_atom(<<"remote:", Function/binary>>)}.

serve(stay_busy) ->
    timer:sleep(infinity);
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
