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
	"syscall"
	"time"

	"github.com/spf13/pflag"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/health"
	"github.com/distorch/distorch/cmd/internal/metrics"
	"github.com/distorch/distorch/cmd/internal/service"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/oserror"
	"github.com/distorch/distorch/internal/base/wholefile"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// Components of a process. Each has a lock file and reports its own readiness.
const (
	componentCoordinator = "coordinator"
	componentAgent       = "agent"
	componentEtcd        = "etcd" // The embedded etcd locks it, also during a backup. It keeps a restore or a removal away from an open database.
)

func addHealthFlag(flags *pflag.FlagSet) {
	config.Flag(flags, "health-listen", "health.listen", "`ip:port` for /healthz, /readyz and /metrics over plain HTTP; empty turns them off; a free port is used if the default is taken")
}

// lockComponents locks components of a data directory against other processes. The caller must call
// unlock.
func lockComponents(dir identity.Dir, parts ...string) (locks []io.Closer, err error) {
	if err := checkStateOwner(dir.Path()); err != nil {
		return nil, err
	}
	for _, part := range parts {
		l, err := store.Lock(filepath.Join(dir.Path(), part+".lock"))
		if errors.Is(err, store.ErrInUse) {
			return nil, errors.Join(&inUseError{part, dir.Path()}, unlock(locks))
		}
		if locksUnsupported(err) {
			continue
		}
		if errors.Is(err, fs.ErrPermission) {
			err = fmt.Errorf("data directory %s belongs to another user; run this as that user, or use another --data-dir: %w", dir.Path(), err)
		}
		if err != nil {
			return nil, errors.Join(err, unlock(locks))
		}
		locks = append(locks, l)
	}
	return locks, nil
}

// awaitLocks is lockComponents with retries for 1 s. The commands doctor, pause and resume test for a running
// agent by taking its lock for a moment.
func awaitLocks(ctx context.Context, dir identity.Dir, parts ...string) ([]io.Closer, error) {
	const retries, interval = 20, 50 * time.Millisecond
	for i := 0; ; i++ {
		locks, err := lockComponents(dir, parts...)
		if _, isInUse := errors.AsType[*inUseError](err); !isInUse || i == retries || !backoff.Sleep(ctx, interval) {
			return locks, err
		}
	}
}

// locksUnsupported reports whether err means that the disk is read-only, full or without file
// locks. An agent can still run there, because it only reads its identity.
func locksUnsupported(err error) bool {
	return oserror.Is(err, syscall.EROFS, syscall.ENOSPC, syscall.ENOLCK) || errors.Is(err, errors.ErrUnsupported)
}

func unlock(locks []io.Closer) error {
	return errors.Join(cmdutil.Map(locks, io.Closer.Close)...)
}

// inUseError means that a coordinator or agent already runs with a data directory.
type inUseError struct{ part, dir string }

func (e *inUseError) Error() string {
	who := "a coordinator"
	if e.part == componentAgent {
		who = "an agent"
	}
	how := ""
	if e.dir == config.ServicePlaces().State {
		how = " (" + service.Stop + ")"
	}
	return who + " is already running with the data directory " + e.dir + "; stop it first" + how + ", or use another --data-dir"
}

// process holds the resources of a running daemon: its locks on the data directory and its health
// endpoint.
type process struct {
	dir    identity.Dir
	log    *slog.Logger
	locks  []io.Closer
	health *health.Server // nil: off
	// metrics cover the whole process and are served on the health port.
	metrics *metrics.Metrics
	stop    context.CancelFunc
	done    chan struct{}
}

// openProcess migrates the data directory, locks it for the given components, and starts the health
// endpoint. The caller must call close.
func openProcess(ctx context.Context, env *cmdutil.Env, cfg *config.Config, log *slog.Logger, parts ...string) (*process, error) {
	if err := cfg.CheckState(); err != nil {
		return nil, cmdutil.UsageError(err)
	}
	dir, err := identity.OpenDir(cfg.DataDir)
	if err != nil {
		return nil, err
	}
	if err := migrateDir(ctx, dir, env.Version); err != nil {
		return nil, err
	}
	r := &process{dir: dir, log: log, metrics: metrics.New(env.Version), stop: func() {}, done: make(chan struct{})}
	if r.locks, err = awaitLocks(ctx, dir, parts...); err != nil {
		return nil, err
	}
	if err := r.listen(ctx, cfg, env.Version, parts); err != nil {
		return nil, errors.Join(err, unlock(r.locks))
	}
	if r.health == nil {
		close(r.done)
		return r, nil
	}
	ctx, r.stop = context.WithCancel(ctx)
	go func() {
		defer close(r.done)
		if err := r.health.Run(ctx, log); err != nil {
			log.Error("health endpoint stopped", "error", err)
		}
	}()
	return r, nil
}

// listen opens the health port. If the default port is taken, it uses a free one. It records the
// address in the data directory.
func (r *process) listen(ctx context.Context, cfg *config.Config, version string, parts []string) error {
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
	b, err := json.Marshal(health.Record{Address: s.Address(), PID: os.Getpid()})
	if err == nil {
		err = wholefile.Bytes(filepath.Join(r.dir.Path(), health.RecordFile), wholefile.Private, append(b, '\n'))
	}
	if err != nil {
		r.log.Warn("cannot record health address", "address", s.Address(), "error", err)
	}
	return nil
}

// readiness returns a function that registers a component's readiness check.
func (r *process) readiness(part string) func(check func(context.Context) error) {
	return func(check func(context.Context) error) {
		if r.health != nil {
			r.health.Started(part, check)
		}
	}
}

func (r *process) close() {
	r.stop()
	<-r.done
	if r.health != nil {
		if err := os.Remove(filepath.Join(r.dir.Path(), health.RecordFile)); err != nil && !errors.Is(err, fs.ErrNotExist) {
			r.log.Warn("cannot remove health address file", "error", err)
		}
	}
	if err := unlock(r.locks); err != nil {
		r.log.Warn("cannot unlock data directory", "error", err)
	}
}
