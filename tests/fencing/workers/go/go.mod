module fairlock.example/fencing

go 1.27.0

require (
	fairlock.example/examples v0.0.0
	fairlock.example/examples/fencing v0.0.0
	fairlock.example/fairlock v0.0.0
	github.com/go-sql-driver/mysql v1.11.0
	github.com/jackc/pgx/v5 v5.14.1
	github.com/lib/pq v1.12.3
	github.com/mattn/go-sqlite3 v1.14.58
	gorm.io/driver/postgres v1.6.3
	gorm.io/gorm v1.31.2
)

require (
	filippo.io/edwards25519 v1.2.0 // indirect
	github.com/jackc/pgpassfile v1.0.0 // indirect
	github.com/jackc/pgservicefile v0.0.0-20240606120523-5a60cdf6a761 // indirect
	github.com/jackc/puddle/v2 v2.2.4 // indirect
	github.com/jinzhu/inflection v1.0.0 // indirect
	github.com/jinzhu/now v1.1.5 // indirect
	golang.org/x/sync v0.25.0 // indirect
	golang.org/x/text v0.45.0 // indirect
)

replace (
	fairlock.example/examples => ../../../../examples/go
	fairlock.example/examples/fencing => ../../../../examples/fencing/go
	fairlock.example/fairlock => ../../../../bindings/go
)
