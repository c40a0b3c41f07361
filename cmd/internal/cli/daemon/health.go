// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package daemon

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"syscall"

	"github.com/spf13/pflag"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/health"
	"github.com/distorch/distorch/cmd/internal/metrics"
	"github.com/distorch/distorch/cmd/internal/service"
	"github.com/distorch/distorch/internal/wholefile"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// Parts of a process that say whether they are ready.
const (
	partCoordinator = "coordinator"
	partAgent       = "agent"
	partEtcd        = "etcd" // what a coordinator of an earlier version has locked
)

// healthFile is where a running process says in its data directory where its
// health is told.
const healthFile = "health.json"

type healthRecord struct {
	Address string `json:"address"`
	PID     int    `json:"pid"`
}

func healthFlag(flags *pflag.FlagSet) {
	config.Flag(flags, "health-listen", "health.listen", "address of /healthz, /readyz and /metrics, plain HTTP; empty: off")
}

// healthOf is where the process of a data directory tells its health.
func healthOf(dir string) (healthRecord, error) {
	var r healthRecord
	raw, err := os.ReadFile(filepath.Join(dir, healthFile))
	if err != nil {
		return r, err
	}
	return r, json.Unmarshal(raw, &r)
}

// hold keeps other processes out of parts of a data directory until release.
func hold(dir identity.Dir, parts ...string) (locks []io.Closer, err error) {
	if err := othersState(dir.Path()); err != nil {
		return nil, err
	}
	for _, part := range parts {
		l, err := store.Lock(filepath.Join(dir.Path(), part+".lock"))
		if errors.Is(err, store.ErrInUse) {
			return nil, errors.Join(&inUseError{part, dir.Path()}, release(locks))
		}
		if lockless(err) {
			continue
		}
		if errors.Is(err, fs.ErrPermission) {
			err = fmt.Errorf("data directory %s is another user's; run this as that user, or use another --data-dir: %w", dir.Path(), err)
		}
		if err != nil {
			return nil, errors.Join(err, release(locks))
		}
		locks = append(locks, l)
	}
	return locks, nil
}

// lockless says that a disk takes no locks: one that is read-only or full, or a
// server's without them. An agent needs no more than its identity there.
func lockless(err error) bool {
	return slices.ContainsFunc([]error{syscall.EROFS, syscall.ENOSPC, syscall.ENOLCK, errors.ErrUnsupported}, func(is error) bool { return errors.Is(err, is) })
}

func release(locks []io.Closer) error {
	var errs []error
	for _, l := range locks {
		errs = append(errs, l.Close())
	}
	return errors.Join(errs...)
}

// inUseError is a data directory whose coordinator or agent runs already.
type inUseError struct{ part, dir string }

func (e *inUseError) Error() string {
	who := "a coordinator"
	if e.part == partAgent {
		who = "an agent"
	}
	how := ""
	if e.dir == config.ServicePlaces().State {
		how = " (" + service.Stop + ")"
	}
	return who + " runs with the data directory " + e.dir + "; stop it first" + how + ", or use another --data-dir"
}

// running is what a process has of its data directory while it runs: nobody else
// may use these parts of it, and its health is told.
type running struct {
	dir    identity.Dir
	log    *slog.Logger
	locks  []io.Closer
	health *health.Server // nil: off
	// metrics are of the whole process, told on the same port.
	metrics *metrics.Metrics
	stop    context.CancelFunc
	done    chan struct{}
}

// begin opens the data directory for the parts that will run. End it.
func begin(ctx context.Context, env *cmdutil.Env, cfg *config.Config, log *slog.Logger, parts ...string) (*running, error) {
	if err := cfg.CheckState(); err != nil {
		return nil, cmdutil.UsageError(err)
	}
	dir, err := identity.OpenDir(cfg.DataDir)
	if err != nil {
		return nil, err
	}
	r := &running{dir: dir, log: log, metrics: metrics.New(env.Version), stop: func() {}, done: make(chan struct{})}
	if r.locks, err = hold(dir, parts...); err != nil {
		return nil, err
	}
	if err := r.listen(ctx, cfg, env.Version, parts); err != nil {
		return nil, errors.Join(err, release(r.locks))
	}
	if r.health == nil {
		close(r.done)
		return r, nil
	}
	ctx, r.stop = context.WithCancel(ctx)
	go func() {
		defer close(r.done)
		if err := r.health.Run(ctx, log); err != nil {
			log.Error("health is not told any more", "error", err)
		}
	}()
	return r, nil
}

// listen opens the health port. Where nobody has chosen one and another process
// has it, a free one will do: the data directory has its address.
func (r *running) listen(ctx context.Context, cfg *config.Config, version string, parts []string) error {
	address := cfg.Health.Listen
	if address == "" {
		return nil
	}
	s, err := health.Listen(ctx, address, version, parts...)
	if err != nil && cfg.Origin("health.listen").Source == "default" {
		s, err = health.Listen(ctx, "127.0.0.1:0", version, parts...)
	}
	if err != nil {
		return cmdutil.UsageError(fmt.Errorf("%w; choose another with --health-listen", err))
	}
	s.Handle("GET /metrics", r.metrics.Handler())
	r.health = s
	b, err := json.Marshal(healthRecord{s.Address(), os.Getpid()})
	if err == nil {
		err = wholefile.Bytes(filepath.Join(r.dir.Path(), healthFile), wholefile.Private, append(b, '\n'))
	}
	if err != nil {
		r.log.Warn("address of the health port not written", "address", s.Address(), "error", err)
	}
	return nil
}

// started takes how to ask a part whether it is ready.
func (r *running) started(part string) func(check func(context.Context) error) {
	return func(check func(context.Context) error) {
		if r.health != nil {
			r.health.Started(part, check)
		}
	}
}

func (r *running) end() {
	r.stop()
	<-r.done
	if r.health != nil {
		if err := os.Remove(filepath.Join(r.dir.Path(), healthFile)); err != nil && !errors.Is(err, fs.ErrNotExist) {
			r.log.Warn("address of the health port not removed", "error", err)
		}
	}
	if err := release(r.locks); err != nil {
		r.log.Warn("data directory not released", "error", err)
	}
}
