// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package run

import (
	"context"
	"fmt"
	"regexp"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/cmd/internal/sampler"
	"github.com/distorch/distorch/coordinator/endpoint"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

const (
	// statusInterval is how often a coordinator is asked why a step takes long.
	statusInterval = time.Second
	// longStep is the minimum duration of a step before its delay is looked up.
	longStep = 2 * time.Second
	// repeatNoticeAfter is how long a reason must be absent before it is printed again.
	repeatNoticeAfter = time.Minute
	// connectCalls is how long to wait for a coordinator, as a multiple of --timeout.
	connectCalls = 3
	// restartTime is how long one that was there may take to come back, as a pod does on a
	// busy machine.
	restartTime = 2 * time.Minute
)

// connectWithRetry connects to a coordinator, and waits for one that is restarting.
func connectWithRetry(env *cmdutil.Env, cmd *cobra.Command) (*cmdutil.Client, error) {
	cfg, _, err := env.LoadConfig(cmd)
	if err != nil {
		return nil, err
	}
	limit, began, said := connectCalls*cfg.Client.Timeout, time.Now(), false
	if cfg.Kubernetes.Join {
		limit = max(limit, restartTime)
	}
	for {
		o, err := env.Connect(cmd)
		if err == nil {
			o.RetryFor = restartTime
		}
		if err == nil && said {
			fmt.Fprintf(env.Stderr, "distorch: coordinator %s answers\n", o.Address)
		}
		if cmdutil.ExitCode(err) != cmdutil.ExitUnreachable || time.Since(began) >= limit {
			return o, err
		}
		if !said {
			said = true
			fmt.Fprintf(env.Stderr, "distorch: %s; trying again for %s\n", cmdutil.OneLine(err), output.Duration(limit))
		}
		select {
		case <-time.After(cmdutil.ReconnectDelay):
		case <-cmd.Context().Done():
			return nil, context.Cause(cmd.Context())
		}
	}
}

// display is what a delayMonitor needs of an output.Progress.
type display interface {
	Step(label string, done, total int64, note string)
	Instead(text string) bool
	Line(format string, args ...any)
}

// delayMonitor shows why a step is delayed, while the delay lasts.
type delayMonitor struct {
	progress display

	mu          sync.Mutex
	done, steps int
	began       time.Time            // of the step under way
	usual       time.Duration        // the longest step so far
	heard       map[string]time.Time // when last, by gist
	shown       notice               // in the bar's place
}

func newDelayMonitor(progress display, steps int) *delayMonitor {
	return &delayMonitor{progress: progress, steps: steps, began: time.Now(), heard: map[string]time.Time{}}
}

// stepped counts a step that is done.
func (l *delayMonitor) stepped(step, steps int, took time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.flush()
	l.done, l.steps, l.began = step, steps, time.Now()
	l.usual = max(l.usual, took)
	l.progress.Step("sampling", int64(step), int64(steps), output.Duration(took)+"/it")
}

// repeated tells that a forward is sent again.
func (l *delayMonitor) repeated(_ int, why error) {
	err := cmdutil.FromRPC("", why)
	text := err.Error()
	if cmdutil.IsBrokenConnection(err) {
		text = "no coordinator answers; the step is retried as soon as one does"
	}
	if reason, ok := endpoint.NotReadyReason(why); ok { // as a status has it
		text = reason
	}
	l.showReason(text)
}

// showReason shows a reason: in the bar's place on a terminal that has room for it, and as a line
// when the step is done; else as a line at once.
func (l *delayMonitor) showReason(why string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	n := notice{fmt.Sprintf("step %d takes longer: %s", l.done+1, output.Clean(why)), noticeKey(why)}
	if n.gist != l.shown.gist {
		l.flush()
	}
	if l.progress.Instead(n.text) {
		l.shown = n
		return
	}
	l.printOnce(n)
}

// changed tells that the numerics are others from now on.
func (l *delayMonitor) changed(sentence string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.flush()
	l.printOnce(notice{"numerics: " + output.Clean(sentence), figures.ReplaceAllString(sentence, "")})
}

// notice is a message and a key that stays the same while its cause does.
type notice struct{ text, gist string }

// figures are what changes of a notice while its cause stays.
var figures = regexp.MustCompile(`\bstep \d+|\b[\d.]+ (?:[kMGT]?B|s|min|h)\b|\b[\d.]+ %`)

// noticeKey is a reason without its figures and without details in brackets at its end.
func noticeKey(why string) string {
	if at := strings.Index(why, " ("); at > 0 && strings.HasSuffix(why, ")") {
		why = why[:at]
	}
	why = strings.ReplaceAll(why, " takes no part;", " lost;") // as later pictures hear of a member
	return figures.ReplaceAllString(why, "")
}

// flush prints the notice that replaced the progress bar as a permanent line. The caller holds mu.
func (l *delayMonitor) flush() {
	if l.shown != (notice{}) {
		l.printOnce(l.shown)
		l.shown = notice{}
	}
}

// printOnce prints a notice unless it is a repeat: every running forward reports the same loss. The caller holds mu.
func (l *delayMonitor) printOnce(n notice) {
	if last, ok := l.heard[n.gist]; !ok || time.Since(last) > repeatNoticeAfter {
		l.progress.Line("%s", n.text)
	}
	l.heard[n.gist] = time.Now()
}

// watch asks about a step that takes long, until ctx ends.
func (l *delayMonitor) watch(ctx context.Context, o *cmdutil.Client, r sampler.Request) {
	tick := time.NewTicker(statusInterval)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		}
		l.mu.Lock()
		long := time.Since(l.began) > max(longStep, 2*l.usual)
		l.mu.Unlock()
		if !long {
			continue
		}
		of, err := o.Control.Status(ctx, &pb.StatusRequest{})
		if err != nil {
			continue // the forward says what is wrong
		}
		for _, d := range of.Deployments {
			name := d.GetSpec().GetName()
			if (!d.Ready || d.Message != "ready") && (name == r.Deployment || r.Second != nil && name == r.Second.Deployment) {
				l.showReason(d.Message)
			}
		}
	}
}

// monitorDelays reports the delays of a request until end is called.
func monitorDelays(ctx context.Context, o *cmdutil.Client, r *sampler.Request, progress *output.Progress) (end func()) {
	l := newDelayMonitor(progress, r.Steps)
	r.Stepped, r.Repeated, r.Changed = l.stepped, l.repeated, l.changed
	return l.start(ctx, o, *r)
}

// start watches until end is called.
func (l *delayMonitor) start(ctx context.Context, o *cmdutil.Client, r sampler.Request) (end func()) {
	ctx, cancel := context.WithCancel(ctx)
	var wg sync.WaitGroup
	wg.Go(func() { l.watch(ctx, o, r) })
	return func() {
		cancel()
		wg.Wait()
	}
}
