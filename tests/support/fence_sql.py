"""The statements of a fenced transaction, read from their one source, docs/fencing.md."""

import re
from pathlib import Path

GUIDE = (Path(__file__).resolve().parents[2] / "docs/fencing.md").read_text()

# By dialect and name, as in SQL["mysql"]["claim"].
SQL = {
    dialect: {
        name: " ".join(statement.split())
        for name, statement in re.findall(r"^-- (\w+)\n(.*?);$", block, re.M | re.S)
    }
    for dialect, block in re.findall(r"<!-- test: source (\w+) -->\n```sql\n(.*?)```", GUIDE, re.S)
}
# The guide prints these only once.
SQL["mysql"]["check"] = SQL["postgresql"]["check"]
SQL["sqlite"]["claim"] = SQL["postgresql"]["claim"]
