defmodule PythonTest do
  # These tests need no Python. barnacle-trio's tests/project/test_elixir_remote.py calls real
  # workers.
  use ExUnit.Case

  alias Python.CallError

  setup do
    if pg = Process.whereis(:pg), do: GenServer.stop(pg)
    :ok
  end

  describe "without :pg" do
    test "the first call starts it, and it outlives the caller" do
      Task.async(fn -> Python.run(:any, [], [], timeout: 0) end) |> Task.await(:infinity)
      assert Process.info(Process.whereis(:pg), :links) == {:links, []}
    end

    test "concurrent calls all get their result" do
      call = fn _ -> Python.run(:any, [], [], start_timeout: 0) end

      for {:ok, outcome} <- Task.async_stream(1..8, call, max_concurrency: 8, timeout: :infinity) do
        assert {:error, %CallError{reason: :overloaded}} = outcome
      end
    end
  end

  describe "with the application's own :pg and a fake worker" do
    setup do
      %{pg: start_supervised!(%{id: :pg, start: {:pg, :start_link, []}})}
    end

    test "a call returns the result", %{pg: pg} do
      fake_worker(:echo, &echo/1)
      assert Python.run(:echo, [1], a: 2) == {:ok, %{args: [1], kwargs: [a: 2]}}
      assert Process.whereis(:pg) == pg
    end

    test "a timeout lists the served names" do
      fake_worker(:echo, fn _job -> :unknown end)

      assert_raise CallError,
                   ~s{ecko() timed out: no connected node serves it (served: function "echo")},
                   fn -> Python.run!(:ecko, [], [], timeout: 10) end
    end

    test "a timeout says that this node has no name" do
      for options <- [[], [node: :"shop@127.0.0.1"]] do
        assert {:error, error} = Python.run(:echo, [], [], [timeout: 10] ++ options)
        assert error.reason == :timeout
        assert error.hint =~ "this node has no name"
      end
    end

    test "a call that a worker holds is not overloaded" do
      fake_worker(:held, fn _job -> :unknown end)
      assert {:error, error} = Python.run(:held, [], [], start_timeout: 800, timeout: 1000)
      assert error == %CallError{function: :held, reason: :timeout}
    end

    test "a call that was lost once is not overloaded" do
      fake_worker(:lost, fn _job -> {:closed, :shutdown} end)
      options = [start_timeout: 800, timeout: 1000, retries: 1]
      assert {:error, %CallError{reason: :timeout}} = Python.run(:lost, [], [], options)
    end

    test "a call that a worker returned is overloaded" do
      fake_worker(:full, fn {id, _, _} -> {:returned, [id]} end)
      assert {:error, error} = Python.run(:full, [], [], start_timeout: 500)
      assert error == %CallError{function: :full, reason: :overloaded}
    end

    test "a call asks only some of many idle workers" do
      workers = for _ <- 1..200, do: fake_worker(:idle, &echo/1)
      assert {:ok, _} = Python.run(:idle)
      assert Enum.any?(workers, &(Process.info(&1, :messages) == {:messages, []}))
    end

    test "a call finds the only idle worker among many" do
      for _ <- 1..200, do: :pg.join(group(:busy), spawn_link(Process, :sleep, [:infinity]))
      fake_worker(:busy, &echo/1)
      assert {:ok, _} = Python.run(:busy)
    end
  end

  # Grants one turn, and answers the job with `reply.(job)`. Callers ignore an unknown answer.
  defp fake_worker(function, reply) do
    worker =
      spawn_link(fn ->
        caller = receive do: ({_, 1, caller, {:reserve, 1}} -> caller)
        send(caller, {:"$barnacle_jobs", 1, self(), {:grant, 1, 1, 1000, 1000}})
        job = receive do: ({_, 1, ^caller, {:run, 1, [job], _}} -> job)
        send(caller, {:"$barnacle_jobs", 1, self(), reply.(job)})
        Process.sleep(:infinity)
      end)

    :pg.join(group(function), worker)
    worker
  end

  defp echo({id, argument, _metadata}), do: {:results, [{id, :ok, argument, %{}}], 1}

  defp group(function), do: {:barnacle_jobs, 1, :"remote:#{function}"}
end
