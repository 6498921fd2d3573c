"""A Django site that lists and adds orders. VERSION=1 has the column `note`, and later versions do not."""

import os
import sys

from django.conf import settings
from django.core.management import execute_from_command_line
from django.db import connection
from django.http import HttpRequest, HttpResponse
from django.urls import path

COLUMNS = "item, note" if os.environ["VERSION"] == "1" else "item"


def orders(request: HttpRequest) -> HttpResponse:
    with connection.cursor() as cursor:
        if request.method == "POST":
            values = [request.GET[name] for name in COLUMNS.split(", ")]
            cursor.execute(f"insert into shop_order ({COLUMNS}) values %s", [tuple(values)])
        cursor.execute(f"select {COLUMNS} from shop_order order by id")
        return HttpResponse(" ".join(":".join(row) for row in cursor.fetchall()))


urlpatterns = [path("", orders)]

if __name__ == "__main__":
    sys.path.insert(0, os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
    database = {"ENGINE": "django.db.backends.postgresql", "HOST": "db", "NAME": "postgres", "USER": "postgres"}
    settings.configure(
        ALLOWED_HOSTS=["*"],
        DATABASES={"default": database},
        INSTALLED_APPS=["shop"],
        ROOT_URLCONF=__name__,
        SECRET_KEY="test",
        TIME_ZONE=None,
    )
    execute_from_command_line()
