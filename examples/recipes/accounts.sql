CREATE TABLE accounts (
    id      bigint PRIMARY KEY,
    balance bigint NOT NULL DEFAULT 0,
    token   bigint NOT NULL DEFAULT 0
);

CREATE TABLE deposits (
    id      bigserial PRIMARY KEY,
    account bigint NOT NULL,
    amount  bigint NOT NULL
);
