"""The recipe for tenants that each have a PostgreSQL schema."""

from fairlock.dbapi import fenced


def test_tenants_share_one_fence_table(client, db):
    """The tenants' schemas have no fence table, so `fenced` must find the one in `public`."""
    tenants = "anna", "ben"
    with client.lock("nightly") as lock:
        for tenant in tenants:
            db.execute(f"CREATE SCHEMA {tenant}")
            db.execute(f"SET search_path = {tenant}, public")
            with fenced(db, lock):
                db.execute("CREATE TABLE reports AS SELECT current_schema AS tenant")

    for tenant in tenants:
        assert db.execute(f"SELECT tenant FROM {tenant}.reports").fetchone() == (tenant,)
        db.execute(f"DROP SCHEMA {tenant} CASCADE")
