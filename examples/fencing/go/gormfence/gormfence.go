// Package gormfence runs fenced transactions with GORM on PostgreSQL.
package gormfence

import (
	"context"

	"fairlock.example/fairlock"
	"gorm.io/gorm"
)

// FairlockFence is the fence's table. Pass it to AutoMigrate with your other models.
type FairlockFence struct {
	Name  []byte `gorm:"primaryKey"`
	Token int64  `gorm:"not null"`
}

func (FairlockFence) TableName() string { return "fairlock_fence" }

// Fenced runs fn in a transaction. Once a later holder has claimed the key, it fails with an error
// that contains "stale fencing token". Only tx is fenced, not db.
type Fenced func(ctx context.Context, fn func(tx *gorm.DB) error) error

// Claim claims the lock's keys. Call it once after the acquire:
//
//	fenced, err := gormfence.Claim(ctx, db, lock)
//	...
//	err = fenced(ctx, func(tx *gorm.DB) error { return tx.Save(&invoice).Error })
func Claim(ctx context.Context, db *gorm.DB, lock *fairlock.Lock) (Fenced, error) {
	fence, err := lock.FenceSQL(fairlock.PostgreSQL)
	if err != nil {
		return nil, err
	}
	if err := exec(ctx, db, fence.Claim); err != nil {
		return nil, err
	}
	return func(ctx context.Context, fn func(*gorm.DB) error) error {
		return db.WithContext(ctx).Transaction(func(tx *gorm.DB) error {
			if err := exec(ctx, tx, fence.Check); err != nil {
				return err
			}
			return fn(tx)
		})
	}, nil
}

// exec is db.Exec, but keeps each grant's statements out of the cache of the option PrepareStmt.
func exec(ctx context.Context, db *gorm.DB, statement string) error {
	conn := db.Statement.ConnPool
	switch prepared := conn.(type) {
	case *gorm.PreparedStmtDB:
		conn = prepared.ConnPool
	case *gorm.PreparedStmtTX:
		conn = prepared.Tx
	}
	_, err := conn.ExecContext(ctx, statement)
	return err
}
