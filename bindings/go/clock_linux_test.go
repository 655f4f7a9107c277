package fairlock_test

import (
	"fmt"
	"os"
	"testing"

	"fairlock.example/fairlock"
)

func TestLeaseClockIsUptime(t *testing.T) {
	before := fairlock.LeaseClock()
	var uptime float64
	must(fmt.Sscan(string(must(os.ReadFile("/proc/uptime"))(t)), &uptime))(t)
	after := fairlock.LeaseClock()

	// Allow a second for rounding.
	if uptime < before.Seconds()-1 || uptime > after.Seconds()+1 {
		t.Fatalf("the clock reads %v after an uptime of %v s", after, uptime)
	}
}
