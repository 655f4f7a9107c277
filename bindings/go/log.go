package fairlock

import (
	"context"
	"fmt"
	"log/slog"
	"sync/atomic"
	"time"
)

const maxQueuedRecords = 1024

// A logQueue keeps a slow logger from delaying the session. The session adds records without
// blocking, and a separate goroutine, which runs deliver, passes them to the logger.
type logQueue struct {
	entries chan logEntry
	dropped atomic.Int64
}

// A logEntry is a record, or a channel to close once the earlier records are delivered.
type logEntry struct {
	record  *slog.Record
	flushed chan struct{}
}

func newLogQueue() *logQueue {
	return &logQueue{entries: make(chan logEntry, maxQueuedRecords)}
}

func newRecord(level slog.Level, message string, attrs ...slog.Attr) *slog.Record {
	record := slog.NewRecord(time.Now(), level, "fairlock: "+message, 0)
	record.AddAttrs(attrs...)
	return &record
}

// add queues a record, or counts it as dropped. It never blocks.
func (q *logQueue) add(level slog.Level, message string, attrs ...slog.Attr) {
	// Debug records can be as frequent as requests. They may fill only half of the queue, which
	// leaves room for warnings.
	if level <= slog.LevelDebug && len(q.entries) >= maxQueuedRecords/2 {
		q.dropped.Add(1)
		return
	}

	select {
	case q.entries <- logEntry{record: newRecord(level, message, attrs...)}:
	default:
		q.dropped.Add(1)
	}
}

// flush returns a channel that is closed once the queued records are delivered. If the queue is
// full, the channel is never closed, so the caller needs a timeout.
func (q *logQueue) flush() <-chan struct{} {
	flushed := make(chan struct{})
	select {
	case q.entries <- logEntry{flushed: flushed}:
	default:
	}
	return flushed
}

// deliver passes records to the logger until ctx has ended and the queue is empty.
func (q *logQueue) deliver(ctx context.Context, logger func() *slog.Logger) {
	for ctx.Err() == nil || len(q.entries) > 0 {
		select {
		case entry := <-q.entries:
			if entry.record != nil {
				handleRecord(logger(), entry.record)
			} else {
				close(entry.flushed)
			}
		case <-ctx.Done():
		}

		// Report the dropped records once the logger has caught up.
		if len(q.entries) == 0 && q.dropped.Load() > 0 {
			count := q.dropped.Swap(0)
			message := fmt.Sprintf("dropped %d log records because the logger is too slow", count)
			record := newRecord(slog.LevelWarn, message, slog.String("event", "log_dropped"))
			handleRecord(logger(), record)
		}
	}
}

func handleRecord(logger *slog.Logger, record *slog.Record) {
	ctx := context.Background()
	if handler := logger.Handler(); handler.Enabled(ctx, record.Level) {
		// Like slog.Logger, this has nowhere to report an error.
		_ = handler.Handle(ctx, *record)
	}
}
