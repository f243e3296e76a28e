//// Calls a function, a job and a stream of worker.py. In this folder, run:
////
//// ```sh
//// python worker.py &
//// gleam build
//// ERL_FLAGS="-name my_gleam@127.0.0.1 -setcookie my_cookie -kernel start_pg true" gleam dev
//// ```

import python.{Continue}

pub type Line {
  Line(item: String, quantity: Int)
}

pub type ShopError {
  OutOfStock(item: String, left: Int)
}

pub fn main() -> Nil {
  print(describe(quote(Line("fig", 2))))
  print(describe(quote(Line("fig", 20))))
  print(describe(quote(Line("nut", 1))))

  let assert Ok(shouted) = python.job("shout", "thank you") |> python.run
  print(shouted)

  let assert Ok(Nil) = {
    let call = python.function("words") |> python.argument("come again")
    use _, word <- python.fold(call, from: Nil)
    Continue(print(word))
  }
  Nil
}

fn quote(line: Line) -> Result(Int, python.Failure(ShopError)) {
  python.function("quote")
  |> python.argument(line)
  |> python.keyword("percent_off", 10)
  |> python.timeout(30_000)
  |> python.run
}

fn describe(quote: Result(Int, python.Failure(ShopError))) -> String {
  case quote {
    Ok(cents) -> int_to_string(cents) <> " cents"
    Error(python.Raised(OutOfStock(item:, left:))) ->
      item <> ": only " <> int_to_string(left) <> " left"
    Error(python.PythonError(class:, message:, ..)) -> class <> ": " <> message
    Error(_) -> "the shop is unavailable"
  }
}

// This project has no dependencies. In yours, use `gleam/io` and `gleam/int`.

fn print(line: String) -> Nil {
  put_chars(line <> "\n")
  Nil
}

type Ignored

@external(erlang, "io", "put_chars")
fn put_chars(text: String) -> Ignored

@external(erlang, "erlang", "integer_to_binary")
fn int_to_string(number: Int) -> String
