CREATE TABLE accounts (
    id      bigint PRIMARY KEY,
    balance bigint NOT NULL DEFAULT 0,
    token   bigint NOT NULL DEFAULT 0
);
