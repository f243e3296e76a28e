"""Use Python libraries from Elixir: draw large pictures with Pillow, with a progress bar.

It needs `pip install pillow rich`, and runs until Ctrl-C. Start it with an output folder, and then
start Elixir in another terminal:

    python examples/draw_for_elixir.py .
    iex --name my_elixir@127.0.0.1 --cookie my_cookie

    iex> :erpc.call(:"py@127.0.0.1", :python, :draw, [600, 400])
    "mandelbrot-600x400.png"

With `elixir/python.ex`, `Python.run(:draw, [600, 400])` uses any node that serves the function.
"""

import sys
from pathlib import Path

import trio
from PIL import Image
from rich.progress import track

from barnacle_trio import open_node, remote

STRIPS = 20


@remote
def draw(width: int, height: int) -> str:
    """Draw a picture and return its file name. A sync function like this runs in a thread."""
    if not (1 <= width <= 20_000 and 1 <= height <= 20_000):
        raise ValueError("width and height must be 1 to 20000")

    picture = Image.new("L", (width, height))
    edges = [height * number // STRIPS for number in range(STRIPS + 1)]
    for number in track(range(STRIPS), f"{width} x {height}"):
        top, bottom = edges[number : number + 2]
        if top < bottom:
            extent = (-2.2, 2.4 * top / height - 1.2, 0.8, 2.4 * bottom / height - 1.2)
            strip = Image.effect_mandelbrot((width, bottom - top), extent, 100)
            picture.paste(strip, (0, top))

    filename = f"mandelbrot-{width}x{height}.png"
    picture.save(Path(sys.argv[1], filename))
    return filename


async def main() -> None:
    async with (
        open_node("py@127.0.0.1", cookie="my_cookie") as node,
        node.drain_on_signal(),
        trio.open_nursery() as nursery,
    ):
        await nursery.start(node.serve, draw)
        print(f"{node.name} is ready", flush=True)


if __name__ == "__main__":
    trio.run(main)
