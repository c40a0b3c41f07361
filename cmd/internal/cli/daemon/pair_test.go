// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package daemon

import (
	"context"
	"io"
	"log/slog"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/distorch/distorch/cmd/internal/assemble"
	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/pairing"
	"github.com/distorch/distorch/transport/identity"
)

// pairTerminal is a running `distorch pair`.
type pairTerminal struct {
	keyboard io.Writer
	output   chan string // closed when the command has returned err
	err      error
}

func (p *pairTerminal) Write(b []byte) (int, error) {
	p.output <- string(b)
	return len(b), nil
}

func startPair(t *testing.T, dataDir string, args ...string) *pairTerminal {
	in, keyboard := io.Pipe()
	t.Cleanup(func() { in.Close() })
	p := &pairTerminal{keyboard: keyboard, output: make(chan string, 100)}
	cmd := newPair(&cmdutil.Env{Stdin: in, Stdout: p, Stderr: p})
	config.Flag(cmd.Flags(), "data-dir", "data_dir", "")
	cmd.SetArgs(append(args, "--data-dir", dataDir))
	cmd.SilenceErrors, cmd.SilenceUsage = true, true
	go func() {
		defer close(p.output)
		p.err = cmd.ExecuteContext(t.Context())
	}()
	return p
}

// expect returns the next output that matches a pattern.
func (p *pairTerminal) expect(t *testing.T, pattern string) string {
	t.Helper()
	for text := range p.output {
		if found := regexp.MustCompile(pattern).FindString(text); found != "" {
			return found
		}
	}
	t.Fatalf("the command ended without printing %q: %v", pattern, p.err)
	return ""
}

func TestPairWithARealCoordinator(t *testing.T) {
	cfg := config.Default()
	cfg.DataDir, cfg.Agent.Name, cfg.KeepAwake = filepath.Join(t.TempDir(), "den"), "den", false
	cfg.Coordinator.Listen, cfg.Coordinator.Etcd.ClientListen, cfg.Coordinator.Etcd.PeerListen = "127.0.0.1:0", "127.0.0.1:0", "127.0.0.1:0"
	dir, err := identity.OpenDir(cfg.DataDir)
	if err != nil {
		t.Fatal(err)
	}
	ready := make(chan string, 1)
	var wg sync.WaitGroup
	t.Cleanup(wg.Wait)
	wg.Go(func() {
		defer close(ready)
		err = assemble.Coordinator{
			Config: &cfg, Dir: dir, Log: slog.New(slog.DiscardHandler), Volatile: true,
			Ready: func(_ context.Context, address string) { ready <- address },
		}.Run(t.Context())
	})
	address, ok := <-ready
	if !ok {
		t.Fatal(err)
	}
	// The second PC has the same host name as the first.
	for _, name := range []string{`\S+`, `\S+-2`} {
		den := startPair(t, cfg.DataDir, "--coordinator", address)
		den.expect(t, "Inviting one PC at "+address)
		den.expect(t, "other PCs cannot reach")
		attic := startPair(t, filepath.Join(t.TempDir(), "attic"), address)
		io.WriteString(den.keyboard, attic.expect(t, `\d{3} \d{3}\n`))
		io.WriteString(attic.keyboard, den.expect(t, `\d{3} \d{3}\n`))
		attic.expect(t, "paired with den as node "+name+";")
		den.expect(t, "node "+name+" joined")
	}
}

func TestDigitPrompt(t *testing.T) {
	for _, c := range []struct {
		input   string
		isMatch bool
		exit    int
	}{
		{"042917\n", true, cmdutil.ExitOK},
		{"042918\r\n 042 917\r\n", true, cmdutil.ExitOK},
		{"No\n042917\n", false, cmdutil.ExitOK},
		{"yes\ny\n\n42917\n", false, cmdutil.ExitUsage},
	} {
		var aborted error
		confirm := newDigitPrompt(t.Context(), strings.NewReader(c.input), io.Discard, func(err error) { aborted = err })
		if got := confirm(t.Context(), pairing.Attempt{Digits: "042 917"}); got != c.isMatch || cmdutil.ExitCode(aborted) != c.exit {
			t.Errorf("%q: match %v, aborted with %v", c.input, got, aborted)
		}
	}
}

func TestFindInviter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := []pairing.Inviter{{Name: "den", Address: "den:1"}, {Name: "loft", Address: "loft:1"}}
		for count, exit := range []int{cmdutil.ExitUnreachable, cmdutil.ExitOK, cmdutil.ExitUsage} {
			var next []pairing.Inviter // the first search finds nothing
			address, err := findInviter(t.Context(), func(context.Context) (found []pairing.Inviter, _ error) {
				found, next = next, all[:count]
				return found, nil
			})
			if cmdutil.ExitCode(err) != exit || (address == "den:1") != (count == 1) {
				t.Errorf("%d inviters: %q, %v", count, address, err)
			}
		}
	})
}
