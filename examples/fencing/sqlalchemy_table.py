"""Declares the fence table for SQLAlchemy, so that Alembic creates it instead of dropping it.

Call this beside your models, with `Base.metadata` or `SQLModel.metadata`.
"""

import sqlalchemy as sa


def declare_fence_table(metadata):
    name = sa.LargeBinary().with_variant(sa.VARBINARY(512), "mysql", "mariadb")
    token = sa.BigInteger().with_variant(sa.Integer(), "sqlite")
    return sa.Table(
        "fairlock_fence",
        metadata,
        sa.Column("name", name, primary_key=True),
        sa.Column("token", token, nullable=False),
    )
