-- The fence table. Put the statement for your database in a migration.

-- PostgreSQL
CREATE TABLE fairlock_fence (name bytea PRIMARY KEY, token bigint NOT NULL);
-- MySQL and MariaDB
CREATE TABLE fairlock_fence (name varbinary(512) PRIMARY KEY, token bigint NOT NULL) ENGINE = InnoDB;
-- SQLite
CREATE TABLE fairlock_fence (name blob NOT NULL PRIMARY KEY, token integer NOT NULL);
