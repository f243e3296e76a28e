"""Settings for a PostgreSQL server that libpq's environment variables point to."""

import os

INSTALLED_APPS = ["django.contrib.contenttypes"]
USE_TZ = True  # Django 4.2 warns without it.
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": os.environ["PGDATABASE"],
        "CONN_MAX_AGE": int(os.environ["CONN_MAX_AGE"]),
        "CONN_HEALTH_CHECKS": True,
    }
}
