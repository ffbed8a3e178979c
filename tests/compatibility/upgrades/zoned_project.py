"""A Django project in New York, whose schedules name no zone. Run it to put a user's schedule."""

from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

import django
from django.conf import settings

from timeball import App, Cron, Every

settings.configure(TIME_ZONE="America/New_York")
django.setup()

NINE = datetime(2040, 7, 1, 9, tzinfo=ZoneInfo("Europe/Berlin"))
WINTER = NINE.replace(year=2020, month=1)
CORRECTED = {
    "cron": Cron("0 9 1 7 *"),
    "weeks": Every(timedelta(weeks=2), start=WINTER),
}
KEPT = {
    "cron-in-utc": Cron("0 9 1 7 *", "UTC"),
    "cron-in-tokyo": Cron("0 9 1 7 *", "Asia/Tokyo"),
    "hours": Every(timedelta(hours=12), start=NINE),
    "weeks-from-now": Every(timedelta(weeks=2)),
    "weeks-in-utc": Every(timedelta(weeks=2), start=NINE, time_zone="UTC"),
    "months": Every(months=1, start=NINE),
}

app = App("shop")


@app.task(name="report")
def report() -> None: ...


for name, schedule in (CORRECTED | KEPT).items():
    report.declare_schedule(name, schedule)

if __name__ == "__main__":
    report.put_schedule("ann", Cron("0 9 1 7 *"))
