// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cmdutil

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"reflect"
	"time"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/help"
	"github.com/distorch/distorch/cmd/internal/output"
)

// Limits of --interval.
const (
	defaultWatchInterval = 2 * time.Second
	MinWatchInterval     = 100 * time.Millisecond
)

// Result is a command's output: Value for JSON and YAML, and Table for people.
type Result struct {
	Value any
	Table func(io.Writer) error
	Empty string // advice that Show prints to standard error when Value is an empty list
}

// Write prints the result in the given format.
func (v Result) Write(w io.Writer, format output.Format) error {
	if format == output.Table {
		return v.Table(w)
	}
	return output.Write(w, format, v.Value)
}

// document formats the result as an item of a stream: a JSON line, a YAML document, or a table of
// the given width.
func (v Result) document(format output.Format, columns int) (string, error) {
	var b bytes.Buffer
	switch format {
	case output.JSON:
		enc := json.NewEncoder(&b)
		enc.SetEscapeHTML(false)
		err := enc.Encode(v.Value)
		return b.String(), err
	case output.YAML:
		b.WriteString("---\n")
	}
	err := v.Write(output.Sized{Writer: &b, Columns: columns}, format)
	return b.String(), err
}

// WatchFlags hold --watch and --interval.
type WatchFlags struct {
	Enabled  bool
	Interval time.Duration
}

// AddWatchFlags adds --watch and --interval.
func AddWatchFlags(cmd *cobra.Command) *WatchFlags {
	w := &WatchFlags{}
	cmd.Flags().BoolVarP(&w.Enabled, "watch", "w", false, "print the result again whenever it changes, until Ctrl-C; keeps retrying if the coordinator is unreachable")
	cmd.Flags().DurationVar(&w.Interval, "interval", defaultWatchInterval, "time between two checks of --watch")
	help.Advanced(cmd.Flags(), "interval")
	return w
}

// Show prints the result of ask. With --watch it prints every change until the command is interrupted.
func Show(env *Env, cmd *cobra.Command, w *WatchFlags, format output.Format, ask func(*cobra.Command, *Client) (Result, error)) error {
	switch {
	case !w.Enabled && cmd.Flags().Changed("interval"):
		return UsageError(errors.New("--interval needs --watch"))
	case w.Interval < MinWatchInterval:
		return UsageError(fmt.Errorf("--interval %s: want %s or more", w.Interval, MinWatchInterval))
	}
	o, err := env.Connect(cmd)
	if err != nil {
		return err
	}
	if w.Enabled {
		v := &watcher{Env: env, cmd: cmd, format: format, every: w.Interval, ask: ask, client: o, screen: output.NewScreen(env.Stdout)}
		return v.watch(cmd.Context())
	}
	defer o.Disconnect()
	v, err := ask(cmd, o)
	if err != nil {
		return err
	}
	if v.Empty != "" && reflect.ValueOf(v.Value).Len() == 0 {
		defer fmt.Fprintln(env.Stderr, v.Empty) // below the table's header
	}
	return v.Write(env.Stdout, format)
}

// watcher polls a coordinator and prints the result whenever it changes.
type watcher struct {
	*Env
	cmd    *cobra.Command
	format output.Format
	every  time.Duration
	ask    func(*cobra.Command, *Client) (Result, error)
	screen *output.Screen

	client *Client // nil: the coordinator is lost
	text   string  // the last answer
	shown  bool
	outage string // message about the current outage; empty if there is none
}

// watch polls until the command is interrupted, which is not an error.
func (v *watcher) watch(ctx context.Context) error {
	defer v.disconnect()
	tick := time.NewTicker(v.every)
	defer tick.Stop()
	for {
		text, err := v.fetch()
		if IsInterrupt(context.Cause(ctx)) {
			return nil
		}
		if err := v.update(text, err); err != nil {
			return err
		}
		select {
		case <-ctx.Done():
		case <-tick.C:
		}
	}
}

// update prints the outcome of one poll. It returns an error only if a retry cannot help.
func (v *watcher) update(text string, err error) error {
	switch code := ExitCode(err); {
	case err == nil:
	case code == ExitUnreachable || code == ExitFailure:
		v.disconnect() // the next one may be another coordinator
		return v.reportOutage(err)
	default:
		return err
	}
	back := v.outage != ""
	v.outage = ""
	if back && !v.screen.Terminal() {
		fmt.Fprintf(v.Stderr, "distorch: coordinator %s answers again\n", v.client.Address)
		back = false // there is no message to erase
	}
	if v.shown && v.text == text && !back {
		return nil
	}
	v.text, v.shown = text, true
	return v.screen.Show(text)
}

func (v *watcher) fetch() (string, error) {
	if v.client == nil {
		o, err := v.Connect(v.cmd)
		if err != nil {
			return "", err
		}
		v.client = o
	}
	a, err := v.ask(v.cmd, v.client)
	if err != nil {
		return "", err
	}
	return a.document(v.format, output.Columns(v.Stdout))
}

// reportOutage reports once that the coordinator is unreachable: below the table on a terminal,
// otherwise on Stderr.
func (v *watcher) reportOutage(err error) error {
	if v.outage != "" {
		return nil
	}
	v.outage = fmt.Sprintf("distorch: %s; trying again every %s\n", OneLine(err), v.every)
	if v.screen.Terminal() {
		return v.screen.Show(v.text + v.outage)
	}
	_, werr := io.WriteString(v.Stderr, v.outage)
	return werr
}

func (v *watcher) disconnect() {
	if v.client != nil {
		v.client.Disconnect()
		v.client = nil
	}
}
