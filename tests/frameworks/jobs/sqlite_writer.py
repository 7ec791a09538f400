"""One of several writers of an SQLite database: sqlite_writer.py DATABASE WRITER TRANSACTIONS.

Each transaction adds a row and moves 1 from one account to another. An incomplete one would change the sum of all
accounts, and a lost one the number of rows.
"""

import random
import sqlite3
import sys


def main() -> None:
    path, writer, transactions = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
    database = sqlite3.connect(path, timeout=60, isolation_level=None)
    assert database.execute("pragma journal_mode").fetchone() == ("wal",)
    database.execute("pragma wal_autocheckpoint = 50")
    rng = random.Random(writer)
    for number in range(transactions):
        giver, taker = rng.sample(range(100), 2)
        database.execute("begin immediate")
        database.execute("update account set amount = amount - 1 where id = ?", (giver,))
        database.execute("insert into entry values (?, ?, ?)", (writer, number, "x" * 500))
        database.execute("update account set amount = amount + 1 where id = ?", (taker,))
        database.execute("commit")
        if number % 20 == 0:
            # readers must see only complete transactions while the other process writes
            assert database.execute("select sum(amount) from account").fetchone() == (100_000,)
    database.close()


main()
