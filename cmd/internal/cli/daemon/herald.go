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

// herald says what a machine that starts is doing. On a terminal it speaks for the
// log, too, which shows warnings alone there unless its configuration says more.
type herald struct {
	progress *output.Progress
	log      *slog.Logger
	service  bool           // nobody reads along
	asking   sync.WaitGroup // the coordinator, for what may be typed next
}

func newHerald(env *cmdutil.Env, cfg *config.Config, log *slog.Logger) *herald {
	h := &herald{progress: output.NewProgress(env.Stderr), log: log, service: env.ConfigFile == config.ServicePlaces().Settings}
	if h.progress.Terminal() && cfg.Origin("log.level").Source == "default" && cfg.Origin("log.format").Source == "default" {
		h.log = slog.New(plainLog{progress: h.progress})
	}
	return h
}

// next tells what may be typed, once a coordinator answers.
func (h *herald) next(ctx context.Context, cfg *config.Config, address string) {
	if cfg.Log.Format == "json" || h.service {
		return
	}
	h.asking.Go(func() {
		s, err := look(ctx, cfg, address)
		if err != nil {
			h.log.Debug("not known what may be typed next", "error", err)
			return
		}
		h.progress.Line("%s", s.next())
	})
}

const afterJoining = "`distorch nodes` on the first machine shows it. Ctrl-C ends it; the same\n" +
	"command starts it again, and needs no token then. `distorch service install\n" +
	"agent`, with the same flags, has the machine start it."

// serves ends the start of an agent.
func (h *herald) serves(dir identity.Dir, address string) {
	name := "this machine"
	if creds, err := dir.Load(identity.SlotNode); err == nil {
		name = creds.Self().Name
	}
	h.progress.Line("distorch: %s is ready at %s", name, address)
	if h.service {
		return
	}
	h.progress.Line("%s", afterJoining)
}

// told is the error of a machine that has ended. One that was told to end, as by Ctrl-C
// while it still started, has none.
func told(ctx context.Context, err error) error {
	if errors.Is(err, context.Canceled) && cmdutil.IsInterrupt(context.Cause(ctx)) || cmdutil.IsInterrupt(err) {
		return nil
	}
	return err
}

// again has the system start a service again whatever ended it. What is wrong when a
// machine has just started comes right by itself: its network has no address yet, the
// disk with its models is not there yet.
func (h *herald) again(err error) error {
	if !h.service {
		return err
	}
	return cmdutil.WithExitCode(cmdutil.ExitFailure, err)
}

// wait ends what the herald has begun.
func (h *herald) wait() { h.asking.Wait() }

// perProgram is what a program that measures takes on an idle machine of today.
const perProgram = 400 * time.Millisecond

// patience is how long a start may say nothing.
const patience = 2 * time.Second

// during says what is going on if it takes long.
func (h *herald) during(what string) (done func()) {
	t := time.AfterFunc(patience, func() { h.progress.Line("distorch: %s", what) })
	return func() { t.Stop() }
}

// measuring is told how far measuring a device is.
func (h *herald) measuring(device string, done, programs int) {
	if done == 0 {
		h.progress.Line("distorch: measuring %s, about %d s; this machine's rates are kept for the next start", device, int((time.Duration(programs) * perProgram).Seconds()))
	}
	if h.progress.Terminal() {
		h.progress.Step("measuring "+device, int64(done), int64(programs), "")
	}
	if done == programs {
		h.progress.Done()
	}
}

// plainLog shows warnings and errors as people read them.
type plainLog struct {
	progress *output.Progress
	beside   string // attributes of all records
	group    string // before the names of further attributes
}

// Enabled is part of slog.Handler.
func (l plainLog) Enabled(_ context.Context, level slog.Level) bool { return level >= slog.LevelWarn }

// Handle is part of slog.Handler.
func (l plainLog) Handle(_ context.Context, r slog.Record) error {
	var with strings.Builder
	with.WriteString(l.beside)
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

// attribute is ", name value".
func (l plainLog) attribute(a slog.Attr) string {
	return ", " + strings.ReplaceAll(l.group+a.Key, "_", " ") + " " + a.Value.Resolve().String()
}

// WithAttrs is part of slog.Handler.
func (l plainLog) WithAttrs(attrs []slog.Attr) slog.Handler {
	for _, a := range attrs {
		l.beside += l.attribute(a)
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
