// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cluster

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/internal/base/backoff"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

const (
	defaultEventCount = 100
	eventsRetryDelay  = time.Second // after a coordinator was lost
)

// eventView is an event. In JSON, the fields of its kind follow the common ones.
type eventView struct {
	Time   time.Time `json:"time"`
	Source string    `json:"source"` // the process that emitted it
	Kind   string    `json:"kind"`
	Level  string    `json:"level"`
	Text   string    `json:"text"`
	// Folded is the number of earlier, similar events for which a recorded event stands.
	Folded uint64 `json:"folded,omitempty"`

	fields json.RawMessage
}

func newEventView(e *pb.EventRecord) eventView {
	return eventView{
		Time: time.Unix(0, e.GetUnixNanos()), Source: e.GetFrom(), Kind: e.GetKind(),
		Level: strings.ToLower(slog.Level(e.GetLevel()).String()), Text: e.GetText(), Folded: e.GetRepeats(), fields: e.GetFields(),
	}
}

// MarshalJSON appends the event's own fields to the common ones.
func (v eventView) MarshalJSON() ([]byte, error) {
	type common eventView
	out, err := json.Marshal(common(v))
	if fields := bytes.TrimSpace(v.fields); err == nil && len(fields) > 2 && fields[0] == '{' {
		out = append(append(out[:len(out)-1], ','), fields[1:]...)
	}
	return out, err
}

// mentions reports whether the event concerns the named deployment, node, model, prompt or process.
func (v eventView) mentions(name string) bool {
	var fields map[string]any
	if json.Unmarshal(v.fields, &fields) != nil {
		return false
	}
	for _, value := range fields {
		if list, ok := value.([]any); value == name || ok && slices.Contains(list, any(name)) {
			return true
		}
	}
	return v.Source == name
}

// eventsCommand is `distorch events`.
type eventsCommand struct {
	*cmdutil.Env
	format      output.Format
	follow, all bool
	last        int
	name        string
	seen        map[string]time.Time // time of the newest printed event, by process
	ended       bool                 // do not reconnect
	warned      bool                 // the outage has been reported
}

func newEvents(env *cmdutil.Env) *cobra.Command {
	c := &eventsCommand{Env: env, seen: map[string]time.Time{}}
	cmd := &cobra.Command{
		Use:   "events [NAME]",
		Short: "Show recent events in the cluster",
		Long: `Shows events from all nodes and coordinators: plan changes and their reasons,
failures, loaded weights, and queued or finished prompts. NAME limits them to one
deployment, node, model or prompt. The coordinator records the events on its disk, so
they survive restarts. With -o json each event is one line, and with -o yaml one document.`,
		Example: `# Show the latest events of one deployment.
distorch events flux

# Watch new events until Ctrl-C.
distorch events --follow`,
		Args: cmdutil.Args(0, "NAME"),
	}
	cmdutil.AddClientFlags(cmd)
	format := cmdutil.AddOutputFlag(cmd)
	cmd.Flags().BoolVarP(&c.follow, "follow", "f", false, "keep printing new events until Ctrl-C")
	cmd.Flags().BoolVar(&c.all, "all", false, "include the events of every step and run")
	cmd.Flags().IntVar(&c.last, "last", defaultEventCount, "`number` of past events to show")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		c.format, c.name = *format, strings.Join(args, "")
		if c.last < 0 {
			return cmdutil.UsageError(fmt.Errorf("--last %d: want 0 or more", c.last))
		}
		return c.run(cmd)
	}
	return cmd
}

func (c *eventsCommand) run(cmd *cobra.Command) error {
	for {
		err := c.stream(cmd)
		switch {
		case c.ended:
			return err
		case c.follow && cmdutil.IsInterrupt(context.Cause(cmd.Context())):
			return nil
		case !c.follow || cmdutil.ExitCode(err) != cmdutil.ExitUnreachable && cmdutil.ExitCode(err) != cmdutil.ExitFailure:
			return err
		case !c.warned:
			c.warned = true
			fmt.Fprintf(c.Stderr, "distorch: %s; trying again every %s\n", cmdutil.OneLine(err), eventsRetryDelay)
		}
		backoff.Sleep(cmd.Context(), eventsRetryDelay)
	}
}

// stream prints the events of one coordinator until the stream ends.
func (c *eventsCommand) stream(cmd *cobra.Command) error {
	o, err := c.Connect(cmd)
	if err != nil {
		return err
	}
	defer o.Disconnect()
	ctx, end := context.WithCancel(cmd.Context())
	defer end()
	stream, err := o.Control.Events(ctx, &pb.EventsRequest{Follow: c.follow, All: c.all})
	if err != nil {
		return cmdutil.FromRPC("", err)
	}
	for first := true; ; first = false {
		answer, err := stream.Recv()
		if errors.Is(err, io.EOF) && !c.follow {
			c.ended = true
			return nil
		}
		if errors.Is(err, io.EOF) {
			return cmdutil.UnreachableError(fmt.Errorf("coordinator %s ended the connection", o.Address))
		}
		if err != nil {
			return cmdutil.FromRPC("", err)
		}
		if c.warned {
			c.warned = false
			fmt.Fprintf(c.Stderr, "distorch: connected to coordinator %s\n", o.Address)
		}
		if err := c.show(answer, first); err != nil {
			c.ended = true // another coordinator would not help a full disk
			return err
		}
	}
}

// show prints the matching events of a response that were not printed before.
func (c *eventsCommand) show(answer *pb.EventsResponse, first bool) error {
	var views []eventView
	again := len(c.seen) > 0
	newest := map[string]time.Time{}
	for _, e := range answer.GetEvents() {
		v := newEventView(e)
		if !v.Time.After(c.seen[v.Source]) && first {
			continue
		}
		newest[v.Source] = v.Time
		if c.name == "" || v.mentions(c.name) {
			views = append(views, v)
		}
	}
	maps.Copy(c.seen, newest)
	if first && !again {
		views = views[max(0, len(views)-c.last):]
	}
	for _, v := range views {
		if err := c.write(v); err != nil {
			return err
		}
	}
	if !first || again {
		return nil
	}
	for _, who := range answer.GetSilent() {
		fmt.Fprintf(c.Stderr, "distorch: cannot get events from %s\n", output.Clean(who))
	}
	if len(views) == 0 && !c.follow && c.last > 0 {
		of := ""
		if c.name != "" {
			of = " of " + output.Clean(c.name)
		}
		fmt.Fprintf(c.Stderr, "distorch: no events%s yet; --all includes the events of every step\n", of)
	}
	return nil
}

func (c *eventsCommand) write(v eventView) error {
	switch c.format {
	case output.JSON:
		enc := json.NewEncoder(c.Stdout) // one on a line, for programs that follow
		enc.SetEscapeHTML(false)
		return enc.Encode(v)
	case output.YAML:
		if _, err := io.WriteString(c.Stdout, "---\n"); err != nil {
			return err
		}
		return output.WriteYAML(c.Stdout, v)
	}
	at := v.Time.Local().Format("15:04:05")
	if time.Since(v.Time) > 12*time.Hour {
		at = v.Time.Local().Format("Jan _2 15:04:05")
	}
	if v.Folded > 0 {
		v.Text += fmt.Sprintf(" (after %s)", cmdutil.Pluralize(int(v.Folded), "similar event"))
	}
	width := 0
	if columns := output.Columns(c.Stdout); columns > 0 {
		width = max(columns-len(at)-2, 20)
	}
	for i, line := range output.Wrap(output.Clean(v.Text), width) {
		if i > 0 {
			at = strings.Repeat(" ", len(at))
		}
		if _, err := fmt.Fprintf(c.Stdout, "%s  %s\n", at, line); err != nil {
			return err
		}
	}
	return nil
}
