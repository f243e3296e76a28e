"""The PyInstaller hook for this package. PyInstaller finds it through an entry point."""

from pathlib import Path


def hook_folders() -> list[str]:
    """Return the folder that contains ``hook-barnacle_trio.py``."""
    return [str(Path(__file__).parent)]
