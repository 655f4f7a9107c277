// The tag makes the driver use the system's SQLite. Without it, even the linters would compile one.
//go:build libsqlite3

package main

import _ "github.com/mattn/go-sqlite3"
