"""The range of times that this system can convert."""

import sys
from typing import Final

# The last year for which `datetime.fromtimestamp` and `datetime.astimezone` work.
LAST_YEAR: Final = 3000 if sys.platform == "win32" else 9999
