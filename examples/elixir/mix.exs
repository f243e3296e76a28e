defmodule BarnacleTrio.MixProject do
  use Mix.Project

  def project do
    [
      app: :barnacle_trio,
      version: "4.0.0",
      description:
        "Calls the functions, jobs and streams of Python nodes that run barnacle-trio.",
      elixir: "~> 1.14",
      # The client is a single file, so that applications can also copy it.
      elixirc_paths: ["python.ex"]
    ]
  end
end
