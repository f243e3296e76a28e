"""Code that recognizes the error messages, stack frames or clocks of other libraries.

No public API offers this information, so a new release of Trio or Python can break these modules.
Add no more of them.
"""
