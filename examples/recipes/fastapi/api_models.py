"""SQLAlchemy's models for accounts.sql."""

from sqlalchemy import BigInteger
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column


class Base(DeclarativeBase):
    type_annotation_map = {int: BigInteger}
    id: Mapped[int] = mapped_column(primary_key=True)


class Account(Base):
    __tablename__ = "accounts"
    balance: Mapped[int]


class Deposit(Base):
    __tablename__ = "deposits"
    account: Mapped[int]
    amount: Mapped[int]
