CREATE TABLE accounts (
    id      bigint PRIMARY KEY,
    balance bigint NOT NULL DEFAULT 0
);

CREATE TABLE deposits (
    id      bigserial PRIMARY KEY,
    account bigint NOT NULL,
    amount  bigint NOT NULL
);

CREATE TABLE fairlock_fence (name bytea PRIMARY KEY, token bigint NOT NULL);
