%% The protocols of jobs and streams, for python.gleam. See barnacle-trio's docs/internals/protocol.md.
-module(python_ffi).

-export([identity/1, encode_arguments/1, deadline/1, with_session/2, has_expired/1]).
-export([run_job/5, open_stream/4, read_stream/2]).

-define(ENVELOPE(Sender, Body), {'$barnacle_jobs', 1, Sender, Body}).
-define(JOB_ID, 1).
-define(POLL_MS, 50).
-define(COUNT_TIMEOUT_MS, 500).
-define(MAX_COUNTED_SERVERS, 20).
-define(MAX_STREAMS, 1000).
-define(NO_LIMIT, (1 bsl 62)).
-define(MAX_WAIT_MS, 16#FFFFFFFF). % The longest timeout that `receive` accepts.

identity(Value) -> Value.

encode_arguments({arguments, Reversed, Keywords}) ->
    #{args => lists:reverse(Reversed), kwargs => maps:from_list(lists:reverse(Keywords))}.

deadline(infinity) -> infinity;
deadline({milliseconds, Timeout}) -> erlang:monotonic_time(millisecond) + Timeout.

remaining(infinity) -> infinity;
remaining(Deadline) -> min(max(0, Deadline - erlang:monotonic_time(millisecond)), ?MAX_WAIT_MS).

%% -- Sessions ------------------------------------------------------------------------------------

%% Each attempt has a process of its own, so that late messages of workers do not reach the caller.
%% Workers monitor that process, and cancel its jobs, reservations and streams when it exits.
with_session(Deadline, Body) ->
    Caller = self(),
    Session = spawn(fun() -> exit_with(Caller), serve() end),
    try
        Body({Session, Deadline})
    after
        exit(Session, kill)
    end.

has_expired({_Session, Deadline}) -> remaining(Deadline) =:= 0.

%% A link would send a message to a caller that traps exits.
exit_with(Caller) ->
    Session = self(),
    spawn(fun() ->
        monitor(process, Caller),
        monitor(process, Session),
        receive
            {'DOWN', _, _, _, _} -> exit(Session, kill)
        end
    end).

serve() ->
    receive
        {run, Alias, Function} -> Alias ! {Alias, Function()}
    end,
    serve().

in_session({Session, Deadline}, Function) ->
    case remaining(Deadline) of
        0 ->
            {error, timed_out};
        Timeout ->
            Alias = monitor(process, Session, [{alias, reply_demonitor}]),
            Session ! {run, Alias, Function},
            receive
                {Alias, Outcome} -> Outcome;
                {'DOWN', Alias, _, _, Reason} -> lost(Reason)
            after Timeout ->
                demonitor(Alias, [flush]),
                receive
                    {Alias, Outcome} -> Outcome
                after 0 -> {error, timed_out}
                end
            end
    end.

%% Without its scope, `pg` reports empty groups, and the call would wait for ever.
members(Group, Target) ->
    case whereis(pg) of
        undefined -> {error, pg_not_started};
        _ -> {ok, [Pid || Pid <- lists:usort(pg:get_members(Group)), is_on(Target, Pid)]}
    end.

is_on(any_node, _Pid) -> true;
is_on({on_node, Name}, Pid) -> atom_to_binary(node(Pid)) =:= Name.

%% -- Jobs ----------------------------------------------------------------------------------------

run_job(Session, Name, Argument, Target, IsRetry) ->
    in_session(Session, fun() ->
        Job = #{
            group => {barnacle_jobs, 1, binary_to_atom(Name)},
            target => Target,
            entry => {?JOB_ID, term_to_binary(Argument), #{alone => IsRetry}}
        },
        reserve(Job, [])
    end).

%% The job is sent only in answer to a grant. A worker that is already dead or draining grants
%% nothing, so it cannot use up the only attempt. `Workers` are those that have a reservation.
reserve(#{group := Group, target := Target} = Job, Workers) ->
    case members(Group, Target) of
        {ok, Members} ->
            New = Members -- Workers,
            lists:foreach(fun reserve_at/1, New),
            await_grant(Job, New ++ Workers);
        Error ->
            Error
    end.

reserve_at(Worker) ->
    monitor(process, Worker),
    command(Worker, {open, #{}}),
    command(Worker, {reserve, 1}).

await_grant(#{entry := {_, Payload, _} = Entry} = Job, Workers) ->
    receive
        ?ENVELOPE(_, {grant, _, _, _, MaxBytes}) when byte_size(Payload) > MaxBytes ->
            {error, limit_exceeded};
        ?ENVELOPE(Worker, {grant, Grant, _, _, _}) ->
            command(Worker, {run, Grant, [Entry], 0}),
            [command(Other, {reserve, 0}) || Other <- Workers, Other =/= Worker],
            await_result(Job, Worker, Workers);
        ?ENVELOPE(Worker, {closed, _Reason}) ->
            await_grant(Job, Workers -- [Worker]);
        {'DOWN', _, _, Worker, _} ->
            await_grant(Job, Workers -- [Worker])
    after ?POLL_MS ->
        reserve(Job, Workers)
    end.

await_result(Job, Worker, Workers) ->
    receive
        ?ENVELOPE(Worker, {results, [{?JOB_ID, Status, Payload, Metadata}], _}) ->
            job_result(Status, binary_to_term(Payload), Metadata);
        ?ENVELOPE(Worker, Body) when Body =:= {returned, [?JOB_ID]}; Body =:= {closing, []} ->
            %% The job has not started, and will not: `closing` lists the jobs that may still run.
            [command(Pid, {reserve, 1}) || Pid <- Workers],
            await_grant(Job, Workers);
        ?ENVELOPE(Worker, {closed, Reason}) ->
            lost(Reason);
        ?ENVELOPE(Other, {grant, Grant, _, _, _}) ->
            command(Other, {run, Grant, [], 0}),
            await_result(Job, Worker, Workers);
        {'DOWN', _, _, Worker, Reason} ->
            lost(Reason)
    end.

command(Worker, Body) -> Worker ! ?ENVELOPE(self(), Body).

job_result(ok, Value, _) -> {ok, Value};
job_result(error, Reason, Metadata) -> failure(Reason, maps:get(failure, Metadata, #{}));
job_result(lost, Reason, _) -> lost(Reason);
job_result(too_large, _Size, _) -> {error, limit_exceeded}.

%% -- Streams -------------------------------------------------------------------------------------

open_stream(Session, Name, Argument, Target) ->
    in_session(Session, fun() -> open({stream, binary_to_atom(Name)}, Argument, Target) end).

read_stream(Session, {_Server, Ref} = Stream) ->
    in_session(Session, fun() -> request(Stream, {next, Ref}) end).

open(Group, Argument, Target) ->
    case members(Group, Target) of
        {ok, Servers} ->
            case open_at(by_load(Servers), Argument) of
                unavailable ->
                    timer:sleep(?POLL_MS),
                    open(Group, Argument, Target);
                Outcome ->
                    Outcome
            end;
        Error ->
            Error
    end.

open_at([], _Argument) ->
    unavailable;
open_at([Server | Others], Argument) ->
    Ref = make_ref(),
    % The long form of `open` asks for the details of exceptions. With a window of one byte, all
    % items arrive as replies.
    case request({Server, Ref}, {open, Ref, Argument, 1, ?NO_LIMIT, ?NO_LIMIT}) of
        draining -> open_at(Others, Argument);
        {error, {worker_lost, <<"noproc">>}} -> open_at(Others, Argument);
        Outcome -> Outcome
    end.

%% Sorts a sample of the servers by their number of open streams, and drops unavailable servers.
by_load(Servers) ->
    Shuffled = lists:sort([{rand:uniform(), Server} || Server <- Servers]),
    Sample = lists:sublist(Shuffled, ?MAX_COUNTED_SERVERS),
    Loads = [{load(Server), Server} || {_, Server} <- Sample],
    [Server || {Load, Server} <- lists:keysort(1, Loads), Load =/= unavailable].

%% A draining server reports more than the maximum. It may end before it can refuse the stream.
load(Server) ->
    try gen_server:call(Server, count, ?COUNT_TIMEOUT_MS) of
        Count when Count > ?MAX_STREAMS -> unavailable;
        Count -> Count
    catch
        exit:{timeout, _} -> ?NO_LIMIT;
        exit:_ -> unavailable
    end.

request({Server, _Ref} = Stream, Request) ->
    try gen_server:call(Server, Request, infinity) of
        Items when is_list(Items) -> {ok, {items, Items, Stream}};
        done -> {ok, done};
        {_Kind, Reason} -> stream_failure(Reason)
    catch
        exit:{Reason, _Call} -> lost(Reason)
    end.

%% The details of an exception arrive before the reply. A refusal has none.
stream_failure(Reason) ->
    receive
        {{failure, Details}, []} -> failure(Reason, Details)
    after 0 ->
        case Reason of
            draining -> draining;
            system_limit -> {error, limit_exceeded};
            _ -> failure(Reason, #{})
        end
    end.

%% -- Failures ------------------------------------------------------------------------------------

failure(_Reason, #{raised := #{record := Record}}) ->
    {error, {raised, Record}};
failure(_Reason, #{type := Class, message := Message, frames := Frames}) ->
    {error, {python_error, Class, Message, iolist_to_binary(lists:map(fun frame/1, Frames))}};
failure({python_error, Class, Message}, _) when is_binary(Class), is_binary(Message) ->
    {error, {python_error, Class, Message, <<>>}};
failure(Reason, _) ->
    {error, {python_error, <<"barnacle_trio.RemoteError">>, format(Reason), <<>>}}.

frame({File, Line, Function, Source}) ->
    ["  File \"", File, "\", line ", integer_to_binary(Line), ", in ", Function, "\n",
        "    ", Source, "\n"].

lost(system_limit) -> {error, limit_exceeded};
lost({nodedown, _Node}) -> lost(noconnection);
lost(Reason) -> {error, {worker_lost, format(Reason)}}.

format(Term) -> unicode:characters_to_binary(io_lib:format("~0tp", [Term], [{chars_limit, 1000}])).
