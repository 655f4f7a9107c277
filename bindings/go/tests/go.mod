// The tests that need other modules, so that the client has no dependencies.
module fairlock.example/tests

go 1.27

require (
	fairlock.example/fairlock v0.0.0
	go.uber.org/goleak v1.3.0
)

replace fairlock.example/fairlock => ../
