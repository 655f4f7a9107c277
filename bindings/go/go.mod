module fairlock.example/fairlock

go 1.27
