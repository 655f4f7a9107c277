module fairlock.example/fencing

go 1.26

require (
	fairlock.example/examples v0.0.0
	fairlock.example/fairlock v0.0.0
	github.com/go-sql-driver/mysql v1.11.0
	github.com/lib/pq v1.12.3
	github.com/mattn/go-sqlite3 v1.14.53
)

require filippo.io/edwards25519 v1.2.0 // indirect

replace (
	fairlock.example/examples => ../../../../examples/go
	fairlock.example/fairlock => ../../../../bindings/go
)
