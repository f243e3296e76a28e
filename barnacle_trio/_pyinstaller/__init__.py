"""The PyInstaller hook for this package. PyInstaller finds it through an entry point.

`hook-barnacle_trio.py` lists the data that a frozen program needs beside the modules.
"""

from pathlib import Path


def hook_folders() -> list[str]:
    """Return the folder that contains ``hook-barnacle_trio.py``."""
    return [str(Path(__file__).parent)]
