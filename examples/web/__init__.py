"""Without this file, `fastapi dev web/app.py` does not import the folder as a package."""
