// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package storageversion records the version of stored data, refuses data from a newer release, and
// runs the migrations from older versions. The data directory and etcd each hold one [Record].
//
// The store, the identity package, coordinator/migrate and the commands import it. It imports only internal/base.
package storageversion

import (
	"context"
	"encoding/json/v2"
	"errors"
	"fmt"
)

// Current is the storage version that this build reads and writes. Raise it when an older release would
// misread new data, and add the steps to coordinator/migrate. Raise protocol.Version too, by which
// coordinators tell that all of them are upgraded.
const Current = 2

// first is the version of data that has no record.
const first = 1

// Record is the stored version. Every release must be able to read it, so its fields never change.
type Record struct {
	Version int `json:"version"`
	// IsMigrating is true from before the step to Version changes anything until that step has ended.
	IsMigrating bool `json:"migrating,omitzero"`
	// Release is the version of distorch that wrote the record.
	Release string `json:"release,omitzero"`
}

// IsCurrent reports whether the data needs no migration by this build.
func (r Record) IsCurrent() bool { return r.Version == Current && !r.IsMigrating }

// parse decodes a record. Nil stands for a missing record, which means version 1.
func parse(raw []byte) (Record, error) {
	if raw == nil {
		return Record{Version: first}, nil
	}
	var r Record
	if err := json.Unmarshal(raw, &r); err != nil {
		return r, err
	}
	if r.Version < first {
		return r, errors.New("it has no version")
	}
	return r, nil
}

// Encode returns the stored form of the record.
func (r Record) Encode() []byte {
	raw, _ := json.Marshal(r) //nolint:errcheck // A release's version is valid UTF-8.
	return append(raw, '\n')
}

// TooNewError reports data that a newer release has written.
type TooNewError struct {
	Subject   string
	Found     Record
	Supported int
}

func (e *TooNewError) Error() string {
	release := "the distorch that wrote it"
	if e.Found.Release != "" {
		release = fmt.Sprintf("distorch %.40s", e.Found.Release)
	}
	return fmt.Sprintf("%s has storage version %d, and this distorch reads only up to %d; install %s or a newer one, or restore an older backup into an empty data directory",
		e.Subject, e.Found.Version, e.Supported, release)
}

// Check returns a *TooNewError if the record's version is above supported.
func (r Record) Check(subject string, supported int) error {
	if r.Version > supported {
		return &TooNewError{subject, r, supported}
	}
	return nil
}

// ErrChanged is the error of Place.Swap if another process has written the record.
var ErrChanged = errors.New("another process has changed the storage version")

// Step converts data of the previous version. It runs again after a kill or a restore, and in etcd several
// coordinators may run it at once. So it must accept converted data, and each of its writes must be atomic.
type Step func(context.Context) error

// Place is a store of data with one record.
type Place struct {
	Name string // for errors
	// Load returns the encoded record, or nil if there is none.
	Load func(context.Context) ([]byte, error)
	// Swap atomically replaces the result of Load. It returns ErrChanged if that result is outdated.
	Swap func(ctx context.Context, old, next []byte) error
	// Steps has the step that leads to each version. A version that changes nothing here has none.
	Steps map[int]Step
}

// Read returns the record, or a *TooNewError if its version is above supported.
func (p Place) Read(ctx context.Context, supported int) (Record, error) {
	raw, err := p.Load(ctx)
	if err != nil {
		return Record{}, err
	}
	return p.Decode(raw, supported)
}

// Decode is Read for a record that is already loaded.
func (p Place) Decode(raw []byte, supported int) (Record, error) {
	r, err := parse(raw)
	if err != nil {
		return r, fmt.Errorf("the storage version of %s is damaged: %w; if no newer distorch has used this data, delete that record", p.Name, err)
	}
	return r, r.Check(p.Name, supported)
}

// Migrate brings the data to the version target, one step at a time, and records it under the name of this
// release. The new version is recorded before its step begins. After a kill, an older release therefore
// refuses the partly converted data, and this one repeats the step.
func (p Place) Migrate(ctx context.Context, target int, release string) error {
	for {
		raw, err := p.Load(ctx)
		if err != nil {
			return err
		}
		r, err := p.Decode(raw, target)
		if err != nil {
			return err
		}
		next := Record{Version: r.Version, Release: release}
		switch {
		case r.IsMigrating && p.Steps[r.Version] != nil:
			err = p.Steps[r.Version](ctx)
		case r.IsMigrating:
		case r.Version < target:
			next.Version, next.IsMigrating = r.Version+1, true
		default:
			return nil
		}
		if err == nil {
			err = p.Swap(ctx, raw, next.Encode())
		}
		if err != nil && !errors.Is(err, ErrChanged) {
			return fmt.Errorf("migrate %s to storage version %d: %w; fix that and start distorch again, which continues the migration", p.Name, next.Version, err)
		}
	}
}
