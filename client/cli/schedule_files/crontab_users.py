"""Recognises a user column in a crontab that is imported without `--system`.

`deploy /srv/run` and `php /srv/run` have the same form, so this judges by the first word: whether
it is a known account, or a program that is well known or installed here.
"""

from __future__ import annotations

import os
import re
import shutil
from pathlib import Path
from typing import Literal

from timeball.client.runners.job_command import USER_NAME

HEADER = re.compile(r"#[\s*]*(?:m\s+h\s+dom\s+mon\s+dow\s+)?user(?:-name)?\s+command\b")
"""The comment that names the columns in the /etc/crontab of Debian and of Red Hat."""

_USERS = ("root", "www-data", "nobody")
_USERS_AND_PROGRAMS = ("backup", "git", "mail", "man", "munin", "mysql", "nginx", "postgres")
_PROGRAMS = re.compile(
    r"cd|test|if|for|while|until|case|export|source|exec|eval|command|set|umask|ulimit|time|trap"
    r"|(?:ba|da|a|k|z)?sh|(?:python|php|perl|ruby|node|lua|pypy)[0-9.]*|Rscript|java|dotnet|deno"
    r"|sudo|su|runuser|env|nice|ionice|nohup|setsid|flock|timeout|chronic|cronic|run-one|run-parts"
    r"|curl|wget|rsync|rclone|restic|borg|logrotate|tmpwatch|docker|podman|kubectl|npm|npx|bundle"
    r"|uv|poetry|pipenv|wp|drush|certbot|pg_dump|mysqldump|psql|sqlite3"
)
_PATH_OR_SHELL_SYNTAX = re.compile(r"[/~$(\[{]|\.\.?(?:/|$)|\w+=")
_SYSTEM_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"

Likelihood = Literal["certain", "likely", "possible", "no"]


def is_system_path(source: str) -> bool:
    """Whether a file is where cron expects a user column."""
    path = Path(source).absolute()
    return path.parent.name == "cron.d" or path.parts[-2:] == ("etc", "crontab")


def begins_with_user(text: str) -> Likelihood:
    """Judge whether what follows a line's time fields begins with a user name."""
    first, second = [*text.split(maxsplit=2), "", ""][:2]
    if first in _USERS:
        return "certain"
    if not USER_NAME.fullmatch(first) or not re.match(r"[\w/~$(\[{.]", second):
        return "no"
    if first not in _USERS_AND_PROGRAMS and _is_program(first):
        return "no"
    if _PATH_OR_SHELL_SYNTAX.match(second) or _is_program(second):
        return "likely"
    return "no" if _is_program(first) else "possible"


def _is_program(word: str) -> bool:
    search = os.pathsep.join([_SYSTEM_PATH, *os.get_exec_path()])
    return bool(_PROGRAMS.fullmatch(word) or ("\0" not in word and shutil.which(word, path=search)))
