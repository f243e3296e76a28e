//// Run with `gleam test`. These tests need neither Python nor a dependency.
//// barnacle-trio's `tests/project/test_gleam.py` calls real workers.

import python.{Continue, Failed, Overloaded, PgNotStarted, TimedOut, WorkerLost}

pub fn main() -> Nil {
  // Gleam would ship an Erlang file in `test` with the package.
  let assert Ok(_) =
    compile_and_load(to_charlist("test_support/fake_worker.erl"), [
      Outdir(to_charlist("build")),
    ])

  assert python.run(python.function("any")) == Error(PgNotStarted)
  start_pg()

  overloaded_says_that_this_node_has_no_name()
  worker_learns_the_time_left()
  overloaded_lists_the_served_names()
  held_call_is_not_overloaded()
  lost_call_is_not_overloaded()
  returned_call_is_overloaded()
  call_asks_only_some_of_many_idle_workers()
  call_finds_the_only_idle_worker()
}

fn overloaded_says_that_this_node_has_no_name() -> Nil {
  let assert Error(Overloaded(reason)) = try_run("any")
  assert reason
    == "no worker has started function \"any\" in time: this node has no name, "
    <> "so it cannot connect to a worker (set -name or -sname in ERL_FLAGS)"
}

fn worker_learns_the_time_left() -> Nil {
  start_fake_worker("time_left", ReplyWithTimeLeft)
  let assert Ok(time_left) =
    python.function("time_left") |> python.timeout(100_000) |> python.run
  assert 45_000 < time_left && time_left <= 90_000
}

fn overloaded_lists_the_served_names() -> Nil {
  let assert Error(Overloaded(reason)) = {
    let call = python.function("time_left")
    use _, _ <- python.try_fold(call, start_timeout: 10, from: Nil)
    Continue(Nil)
  }
  assert reason
    == "no worker has started generator \"time_left\" in time: "
    <> "no connected node serves it (served: function \"time_left\")"
}

fn held_call_is_not_overloaded() -> Nil {
  start_fake_worker("held", Hold)
  assert try_run("held") == Error(Failed(TimedOut))
}

fn lost_call_is_not_overloaded() -> Nil {
  start_fake_worker("lost", Exit)
  assert python.run(python.function("lost")) == Error(WorkerLost("normal"))

  start_fake_worker("retried", Exit)
  assert try_run("retried") == Error(Failed(TimedOut))
}

fn returned_call_is_overloaded() -> Nil {
  start_fake_worker("returned", Return)
  let assert Error(Overloaded(_)) =
    python.function("returned") |> python.try_run(start_timeout: 500)
  Nil
}

fn call_asks_only_some_of_many_idle_workers() -> Nil {
  start_fake_workers("idle", ReplyWithTimeLeft, 200)
  let assert Ok(_) =
    python.function("idle") |> python.timeout(100_000) |> python.run
  assert count_unasked("idle") > 0
}

fn call_finds_the_only_idle_worker() -> Nil {
  start_fake_workers("busy", StayBusy, 200)
  start_fake_worker("busy", ReplyWithTimeLeft)
  let assert Ok(_) =
    python.function("busy") |> python.timeout(100_000) |> python.run
  Nil
}

fn try_run(name: String) -> Result(Nil, python.TryError(Nil)) {
  python.function(name)
  |> python.retries(1)
  |> python.timeout(1000)
  |> python.try_run(start_timeout: 800)
}

/// What a fake worker does with its only job.
pub type Behaviour {
  ReplyWithTimeLeft
  Hold
  Exit
  Return
  StayBusy
}

type Charlist

type CompilerOption {
  Outdir(Charlist)
}

@external(erlang, "c", "c")
fn compile_and_load(
  file: Charlist,
  options: List(CompilerOption),
) -> Result(module, error)

@external(erlang, "erlang", "binary_to_list")
fn to_charlist(text: String) -> Charlist

@external(erlang, "fake_worker", "start_pg")
fn start_pg() -> Nil

@external(erlang, "fake_worker", "start")
fn start_fake_worker(function: String, behaviour: Behaviour) -> Nil

@external(erlang, "fake_worker", "start_many")
fn start_fake_workers(function: String, behaviour: Behaviour, count: Int) -> Nil

@external(erlang, "fake_worker", "count_unasked")
fn count_unasked(function: String) -> Int
