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
	"github.com/distorch/distorch/cmd/internal/picture"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

const (
	// askEvery is how often a coordinator is asked why a step takes long.
	askEvery = time.Second
	// longStep is what no step is asked about before, whatever others took.
	longStep = 2 * time.Second
	// newsAfter is how long nothing was heard of a reason that is said again.
	newsAfter = time.Minute
	// connectCalls is how long it is looked for, in times of one call's limit.
	connectCalls = 3
	// restartTime is how long one that was there may take to come back, as a pod does on a
	// busy machine.
	restartTime = 2 * time.Minute
)

// connectWithRetry is connect for a picture: a coordinator that restarts is waited for.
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

// display is what a lookout needs of an output.Progress.
type display interface {
	Step(label string, done, total int64, note string)
	Instead(text string) bool
	Line(format string, args ...any)
}

// lookout tells why a step takes long, while it does.
type lookout struct {
	progress display

	mu          sync.Mutex
	done, steps int
	began       time.Time            // of the step under way
	usual       time.Duration        // the longest step so far
	heard       map[string]time.Time // when last, by gist
	shown       notice               // in the bar's place
}

func newLookout(progress display, steps int) *lookout {
	return &lookout{progress: progress, steps: steps, began: time.Now(), heard: map[string]time.Time{}}
}

// stepped counts a step that is done.
func (l *lookout) stepped(step, steps int, took time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.keep()
	l.done, l.steps, l.began = step, steps, time.Now()
	l.usual = max(l.usual, took)
	l.progress.Step("sampling", int64(step), int64(steps), output.Duration(took)+"/it")
}

// repeated tells that a forward is sent again.
func (l *lookout) repeated(_ int, why error) {
	text := cmdutil.FromRPC("", why).Error()
	if strings.HasPrefix(text, cmdutil.BrokenConnection) {
		text = "no coordinator answers; it is sent again to the first that does"
	}
	if _, reason, ok := strings.Cut(text, " is not ready: "); ok { // as a status has it
		text = reason
	}
	l.say(text)
}

// say shows a reason: in the bar's place on a terminal that has room for it, and as a line
// when the step is done; else as a line at once.
func (l *lookout) say(why string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	n := notice{fmt.Sprintf("step %d takes longer: %s", l.done+1, output.Clean(why)), gist(why)}
	if n.gist != l.shown.gist {
		l.keep()
	}
	if l.progress.Instead(n.text) {
		l.shown = n
		return
	}
	l.once(n)
}

// changed tells that the numerics are others from now on.
func (l *lookout) changed(sentence string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.keep()
	l.once(notice{"numerics: " + output.Clean(sentence), figures.ReplaceAllString(sentence, "")})
}

// notice is a line, and what of it stays while its cause does.
type notice struct{ text, gist string }

// figures are what changes of a notice while its cause stays.
var figures = regexp.MustCompile(`\bstep \d+|\b[\d.]+ (?:[kMGT]?B|s|min|h)\b|\b[\d.]+ %`)

// gist is a reason without its figures and without details in brackets at its end.
func gist(why string) string {
	if at := strings.Index(why, " ("); at > 0 && strings.HasSuffix(why, ")") {
		why = why[:at]
	}
	why = strings.ReplaceAll(why, " takes no part;", " lost;") // as later pictures hear of a member
	return figures.ReplaceAllString(why, "")
}

// keep makes a line of what stands in the bar's place, before it is drawn over. It needs mu.
func (l *lookout) keep() {
	if l.shown != (notice{}) {
		l.once(l.shown)
		l.shown = notice{}
	}
}

// once prints what is news: each forward of each picture under way tells of one loss. It needs mu.
func (l *lookout) once(n notice) {
	if last, ok := l.heard[n.gist]; !ok || time.Since(last) > newsAfter {
		l.progress.Line("%s", n.text)
	}
	l.heard[n.gist] = time.Now()
}

// watch asks about a step that takes long, until ctx ends.
func (l *lookout) watch(ctx context.Context, o *cmdutil.Client, r picture.Request) {
	tick := time.NewTicker(askEvery)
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
				l.say(d.Message)
			}
		}
	}
}

// lookOut watches over a picture until end is called.
func lookOut(ctx context.Context, o *cmdutil.Client, r *picture.Request, progress *output.Progress) (end func()) {
	l := newLookout(progress, r.Steps)
	r.Stepped, r.Repeated, r.Changed = l.stepped, l.repeated, l.changed
	return l.start(ctx, o, *r)
}

// start watches until end is called.
func (l *lookout) start(ctx context.Context, o *cmdutil.Client, r picture.Request) (end func()) {
	ctx, cancel := context.WithCancel(ctx)
	var wg sync.WaitGroup
	wg.Go(func() { l.watch(ctx, o, r) })
	return func() {
		cancel()
		wg.Wait()
	}
}
