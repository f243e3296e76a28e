//// Functions, jobs and streams of Python nodes, for Gleam.
////
//// ```gleam
//// python.function("discount")
//// |> python.argument(order)
//// |> python.keyword("percent", 5)
//// |> python.timeout(5000)
//// |> python.run
//// ```
////
//// Add this package as a path dependency, or copy this file and
//// `python_ffi.erl` into `src/`. The module finds workers through Erlang's
//// process groups: add `-kernel start_pg true` to `ERL_FLAGS`.
////
//// As with any external function, nothing checks the types of results. Annotate
//// them to match the Python function, or as `Dynamic` to decode them yourself.

/// Why a call has no result.
pub type Failure(exception) {
  /// The function raised an exception that it declares, with
  /// `@remote(raises=..., style="gleam")`. The exception is a record.
  Raised(exception)
  /// The function raised another exception, or its arguments were invalid.
  PythonError(class: String, message: String, traceback: String)
  /// The worker was lost, and no retries remain. The function may have run.
  /// For a stored key, another owner or an unavailable store is such a loss too.
  WorkerLost(reason: String)
  /// The timeout expired, and the call was cancelled. The function may have run.
  /// If no node serves the name, the log lists the names that are served.
  TimedOut
  /// The arguments or the result are too large, or the worker has too many
  /// open streams.
  LimitExceeded
  /// This node has no process groups: start it with `-kernel start_pg true`.
  PgNotStarted
}

/// Why `try_run` or `try_fold` has no result.
pub type TryError(exception) {
  /// No worker took the call within its start timeout. The function has not
  /// run, and will not, so it is safe to repeat the call.
  Overloaded(reason: String)
  /// The call failed as it would with `run` or `fold`.
  Failed(Failure(exception))
}

/// A call that has not been made yet. Pass it to `run` or `fold`.
pub opaque type Call(input) {
  Call(
    name: String,
    input: input,
    encode: fn(input) -> Term,
    node: Target,
    timeout: Timeout,
    retries: Int,
  )
}

/// The arguments of a function that is decorated with `@remote`.
pub opaque type Arguments {
  Arguments(
    reversed: List(Term),
    keywords: List(#(String, Term)),
    identity: Identity,
  )
}

/// How the worker of a stored key recognizes a call that it has already saved.
type Identity {
  Anonymous
  NewCallId
  IdempotencyKey(String)
}

/// Whether `fold` reads another item.
pub type Next(accumulator) {
  Continue(accumulator)
  Stop(accumulator)
}

/// A value of any type.
type Term

type Target {
  AnyNode
  OnNode(String)
}

type Timeout {
  Infinity
  Milliseconds(Int)
}

/// The time at which a timeout expires.
type Deadline

/// A process that talks to the workers during one attempt, and its deadline.
type Session

/// One attempt at a call, as `python_ffi` takes it.
type Attempt {
  Attempt(
    name: String,
    argument: Term,
    node: Target,
    start_deadline: Deadline,
    is_retry: Bool,
  )
}

type OpenStream

type Batch(item) {
  Items(List(item), OpenStream)
  Done
}

/// Describes a call of a function or generator that is decorated with `@remote`.
///
/// The function runs at most once, unless you allow `retries`.
pub fn function(name: String) -> Call(Arguments) {
  new("remote:" <> name, Arguments([], [], Anonymous), encode_arguments)
}

/// Describes a job for `node.serve_jobs`. Pass it to `run`.
///
/// If the worker is lost, another one runs the job, up to ten attempts in all.
pub fn job(name: String, argument: a) -> Call(a) {
  Call(..new(name, argument, to_term), retries: 9)
}

/// Describes a stream of `node.serve_stream`. Pass it to `fold`.
pub fn stream(name: String, argument: a) -> Call(a) {
  new(name, argument, to_term)
}

fn new(name: String, input: input, encode: fn(input) -> Term) -> Call(input) {
  Call(name:, input:, encode:, node: AnyNode, timeout: Infinity, retries: 0)
}

/// Appends a positional argument.
pub fn argument(call: Call(Arguments), value: a) -> Call(Arguments) {
  let reversed = [to_term(value), ..call.input.reversed]
  Call(..call, input: Arguments(..call.input, reversed:))
}

/// Adds a keyword argument.
pub fn keyword(call: Call(Arguments), name: String, value: a) -> Call(Arguments) {
  let keywords = [#(name, to_term(value)), ..call.input.keywords]
  Call(..call, input: Arguments(..call.input, keywords:))
}

/// Repeats the call up to `count` times if its worker is lost. A call is never
/// repeated after an exception, or after the first item of a stream.
///
/// A stored key is changed at most once, however many attempts the call takes.
pub fn retries(call: Call(Arguments), count: Int) -> Call(Arguments) {
  let identity = case call.input.identity {
    Anonymous if count > 0 -> NewCallId
    other -> other
  }
  Call(..call, input: Arguments(..call.input, identity:), retries: count)
}

/// Identifies a call for a stored key by a non-empty string, such as the ID of a
/// request. For 7 days, a repeat gets the first result or listed exception, and
/// does not run.
pub fn idempotency_key(call: Call(Arguments), key: String) -> Call(Arguments) {
  Call(..call, input: Arguments(..call.input, identity: IdempotencyKey(key)))
}

/// Uses only the worker on the named node, instead of any connected node.
/// The call connects to that node if necessary.
pub fn on_node(call: Call(input), name: String) -> Call(input) {
  Call(..call, node: OnNode(name))
}

/// Limits the whole call, including the wait for a worker, all retries, and all
/// items of a stream. By default, there is no limit.
pub fn timeout(call: Call(input), milliseconds: Int) -> Call(input) {
  Call(..call, timeout: Milliseconds(milliseconds))
}

/// Runs a function or a job on the first worker that has a free slot.
///
/// This waits while all workers are busy, or no connected node serves the name.
/// The latter is logged after 3 seconds. If the calling process exits, the call
/// is cancelled.
pub fn run(call: Call(input)) -> Result(value, Failure(exception)) {
  first_attempt(call, Infinity)
  |> run_until(deadline(call.timeout), call.retries)
  |> to_failure
}

/// Like `run`, but returns `Overloaded` if no worker has taken the call after
/// `start_timeout` milliseconds.
///
/// A call that a worker holds, or that was lost once, is never `Overloaded`. It
/// goes on until its `timeout`.
pub fn try_run(
  call: Call(input),
  start_timeout milliseconds: Int,
) -> Result(value, TryError(exception)) {
  first_attempt(call, Milliseconds(milliseconds))
  |> run_until(deadline(call.timeout), call.retries)
}

fn run_until(
  attempt: Attempt,
  deadline: Deadline,
  retries: Int,
) -> Result(value, TryError(exception)) {
  case with_session(deadline, run_job(_, attempt)) {
    Error(Failed(WorkerLost(_))) if retries > 0 ->
      run_until(next_attempt(attempt), deadline, retries - 1)
    outcome -> outcome
  }
}

fn first_attempt(call: Call(input), start_timeout: Timeout) -> Attempt {
  Attempt(
    name: call.name,
    argument: call.encode(call.input),
    node: call.node,
    start_deadline: deadline(start_timeout),
    is_retry: False,
  )
}

/// A lost attempt may have run, so the next one must not end as `Overloaded`.
fn next_attempt(attempt: Attempt) -> Attempt {
  Attempt(..attempt, start_deadline: deadline(Infinity), is_retry: True)
}

fn to_failure(
  outcome: Result(value, TryError(exception)),
) -> Result(value, Failure(exception)) {
  case outcome {
    Ok(value) -> Ok(value)
    Error(Failed(failure)) -> Error(failure)
    Error(Overloaded(_)) -> panic as "the call has no start timeout"
  }
}

/// Runs a generator, and passes each item to `step` as it arrives, in the
/// calling process.
///
/// This waits for a worker as `run` does. A failure is returned after the items
/// that came before it. The generator is closed if `step` returns `Stop` or
/// panics, or if the calling process exits.
pub fn fold(
  call: Call(input),
  from initial: accumulator,
  with step: fn(accumulator, item) -> Next(accumulator),
) -> Result(accumulator, Failure(exception)) {
  first_attempt(call, Infinity)
  |> fold_until(deadline(call.timeout), call.retries, initial, step)
  |> to_failure
}

/// Like `fold`, but with the start timeout of `try_run`.
pub fn try_fold(
  call: Call(input),
  start_timeout milliseconds: Int,
  from initial: accumulator,
  with step: fn(accumulator, item) -> Next(accumulator),
) -> Result(accumulator, TryError(exception)) {
  first_attempt(call, Milliseconds(milliseconds))
  |> fold_until(deadline(call.timeout), call.retries, initial, step)
}

fn fold_until(
  attempt: Attempt,
  deadline: Deadline,
  retries: Int,
  initial: accumulator,
  step: fn(accumulator, item) -> Next(accumulator),
) -> Result(accumulator, TryError(exception)) {
  // Only an outer `Error` may be retried: it comes before the first item.
  let opened = {
    use session <- with_session(deadline)
    case open_stream(session, attempt) {
      Ok(batch) -> Ok(fold_batch(session, batch, initial, step))
      Error(error) -> Error(error)
    }
  }

  case opened {
    Ok(outcome) -> outcome
    Error(Failed(WorkerLost(_))) if retries > 0 ->
      fold_until(next_attempt(attempt), deadline, retries - 1, initial, step)
    Error(error) -> Error(error)
  }
}

fn fold_batch(
  session: Session,
  batch: Batch(item),
  accumulator: accumulator,
  step: fn(accumulator, item) -> Next(accumulator),
) -> Result(accumulator, TryError(exception)) {
  case batch {
    Done -> Ok(accumulator)
    // A slow `step` can reach the deadline in the middle of a batch.
    Items([item, ..rest], stream) ->
      case has_expired(session) {
        True -> Error(Failed(TimedOut))
        False ->
          case step(accumulator, item) {
            Continue(next) ->
              fold_batch(session, Items(rest, stream), next, step)
            Stop(last) -> Ok(last)
          }
      }
    Items([], stream) ->
      case read_stream(session, stream) {
        Ok(batch) -> fold_batch(session, batch, accumulator, step)
        Error(error) -> Error(error)
      }
  }
}

@external(erlang, "python_ffi", "identity")
fn to_term(value: a) -> Term

@external(erlang, "python_ffi", "encode_arguments")
fn encode_arguments(arguments: Arguments) -> Term

@external(erlang, "python_ffi", "deadline")
fn deadline(timeout: Timeout) -> Deadline

@external(erlang, "python_ffi", "with_session")
fn with_session(deadline: Deadline, body: fn(Session) -> a) -> a

@external(erlang, "python_ffi", "has_expired")
fn has_expired(session: Session) -> Bool

@external(erlang, "python_ffi", "run_job")
fn run_job(
  session: Session,
  attempt: Attempt,
) -> Result(value, TryError(exception))

@external(erlang, "python_ffi", "open_stream")
fn open_stream(
  session: Session,
  attempt: Attempt,
) -> Result(Batch(item), TryError(exception))

@external(erlang, "python_ffi", "read_stream")
fn read_stream(
  session: Session,
  stream: OpenStream,
) -> Result(Batch(item), TryError(exception))
