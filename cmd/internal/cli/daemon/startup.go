// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package daemon

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"sync"
	"time"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/transport/identity"
)

// startupReporter prints a daemon's startup progress. On a terminal it also replaces the log by
// plain warnings and errors, unless the log is configured.
type startupReporter struct {
	progress  *output.Progress
	log       *slog.Logger
	isService bool           // started by the service manager, so no person reads the output
	pending   sync.WaitGroup // calls of suggestNextSteps
}

func newStartupReporter(env *cmdutil.Env, cfg *config.Config, log *slog.Logger) *startupReporter {
	r := &startupReporter{progress: output.NewProgress(env.Stderr), log: log, isService: env.ConfigFile == config.ServicePlaces().Settings}
	if r.progress.Terminal() && cfg.Origin("log.level").Source == "default" && cfg.Origin("log.format").Source == "default" {
		r.log = slog.New(plainLog{progress: r.progress})
	}
	return r
}

// suggestNextSteps queries the coordinator in the background and prints the commands to type next.
func (r *startupReporter) suggestNextSteps(ctx context.Context, cfg *config.Config, address string) {
	if cfg.Log.Format == "json" || r.isService {
		return
	}
	r.pending.Go(func() {
		s, err := summarise(ctx, cfg, address)
		if err != nil {
			r.log.Debug("cannot suggest next steps", "error", err)
			return
		}
		r.progress.Line("%s", s.nextSteps())
	})
}

const agentNextSteps = "`distorch nodes` on the first machine lists this node. Press Ctrl-C to stop.\n" +
	"The same command starts it again, and no longer needs the token. To start it\n" +
	"at boot, run `distorch service install agent` with the same flags."

// agentReady reports that an agent has started.
func (r *startupReporter) agentReady(dir identity.Dir, address string) {
	name := "this machine"
	if creds, err := dir.Load(identity.SlotNode); err == nil {
		name = creds.Self().Name
	}
	r.progress.Line("distorch: %s is ready at %s", name, address)
	if r.isService {
		return
	}
	r.progress.Line("%s", agentNextSteps)
}

// ignoreInterrupt returns nil if err was caused by a signal. A signal is the normal way to stop a
// daemon, even during startup.
func ignoreInterrupt(ctx context.Context, err error) error {
	if errors.Is(err, context.Canceled) && cmdutil.IsInterrupt(context.Cause(ctx)) || cmdutil.IsInterrupt(err) {
		return nil
	}
	return err
}

// restartable gives a service's error the exit code 1, so that the service manager restarts it.
// Failures at boot are often temporary: the network has no address yet, or a disk is not mounted.
func (r *startupReporter) restartable(err error) error {
	if !r.isService {
		return err
	}
	return cmdutil.WithExitCode(cmdutil.ExitFailure, err)
}

// wait waits for suggestNextSteps.
func (r *startupReporter) wait() { r.pending.Wait() }

// benchmarkTime is the typical duration of one calibration benchmark on an idle machine.
const benchmarkTime = 400 * time.Millisecond

// slowStepDelay is how long a startup step may take before it is reported.
const slowStepDelay = 2 * time.Second

// reportIfSlow prints what unless done is called within slowStepDelay.
func (r *startupReporter) reportIfSlow(what string) (done func()) {
	t := time.AfterFunc(slowStepDelay, func() { r.progress.Line("distorch: %s", what) })
	return func() { t.Stop() }
}

// calibrationProgress shows the progress of a device's calibration.
func (r *startupReporter) calibrationProgress(device string, done, programs int) {
	if done == 0 {
		r.progress.Line("distorch: measuring %s, about %d s; the result is saved for the next start", device, int((time.Duration(programs) * benchmarkTime).Seconds()))
	}
	if r.progress.Terminal() {
		r.progress.Step("measuring "+device, int64(done), int64(programs), "")
	}
	if done == programs {
		r.progress.Done()
	}
}

// plainLog is a slog.Handler that prints warnings and errors as plain sentences.
type plainLog struct {
	progress *output.Progress
	attrs    string // attributes of all records
	group    string // before the names of further attributes
}

// Enabled is part of slog.Handler.
func (l plainLog) Enabled(_ context.Context, level slog.Level) bool { return level >= slog.LevelWarn }

// Handle is part of slog.Handler.
func (l plainLog) Handle(_ context.Context, r slog.Record) error {
	var with strings.Builder
	with.WriteString(l.attrs)
	var happened event.Logged
	isEvent := false
	r.Attrs(func(a slog.Attr) bool {
		if happened, isEvent = a.Value.Any().(event.Logged); isEvent {
			return false
		}
		with.WriteString(l.attribute(a))
		return true
	})
	word := "warning"
	if r.Level >= slog.LevelError {
		word = "error"
	}
	if isEvent {
		l.progress.Line("distorch: %s: %s", word, output.Clean(happened.Text()))
		return nil
	}
	l.progress.Line("distorch: %s: %s", word, output.Clean(r.Message+strings.Replace(with.String(), ",", ":", 1)))
	return nil
}

// attribute formats a as ", name value".
func (l plainLog) attribute(a slog.Attr) string {
	return ", " + strings.ReplaceAll(l.group+a.Key, "_", " ") + " " + a.Value.Resolve().String()
}

// WithAttrs is part of slog.Handler.
func (l plainLog) WithAttrs(attrs []slog.Attr) slog.Handler {
	for _, a := range attrs {
		l.attrs += l.attribute(a)
	}
	return l
}

// WithGroup is part of slog.Handler.
func (l plainLog) WithGroup(name string) slog.Handler {
	if name != "" {
		l.group += name + "."
	}
	return l
}
