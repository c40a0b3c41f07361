// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package daemon

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
)

// playChild performs the first word of a script file, and leaves the others for the next start.
func playChild(ctx context.Context, path string) {
	script, _ := os.ReadFile(path)
	word, rest, _ := strings.Cut(string(script), " ")
	os.WriteFile(path, []byte(rest), 0o600)
	cmd := &cobra.Command{}
	cmd.SetContext(ctx)
	os.Exit(cmdutil.ExitCode(runSupervised(cmd, &cmdutil.Env{Stdin: os.Stdin}, "", func() error {
		switch word {
		case "panic":
			panic("bug")
		case "usage":
			return cmdutil.UsageError(errors.New("bad flag"))
		case "serve":
			fmt.Println("ready")
			<-cmd.Context().Done()
		}
		return nil
	})))
}

// interrupter cancels a context when the child is ready.
type interrupter context.CancelFunc

func (cancel interrupter) Write(p []byte) (int, error) {
	if strings.Contains(string(p), "ready") {
		cancel()
	}
	return len(p), nil
}

func TestSupervise(t *testing.T) {
	if os.Getenv(supervisedVariable) != "" {
		playChild(t.Context(), os.Args[len(os.Args)-1])
	}
	cases := map[string]string{
		"panic panic end":               "exit code 0",
		"usage":                         "exit code 2",
		"panic panic panic panic panic": "crashed 5 times",
	}
	if runtime.GOOS != "windows" { // there, the console interrupts the child
		cases["panic serve"] = "exit code 0"
	}
	program, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	for script, want := range cases {
		path := filepath.Join(t.TempDir(), "script")
		if err := os.WriteFile(path, []byte(script+" unused"), 0o600); err != nil {
			t.Fatal(err)
		}
		ctx, cancel := context.WithCancel(t.Context())
		var stderr strings.Builder
		err := supervise(ctx, &cmdutil.Env{Stdout: interrupter(cancel), Stderr: &stderr}, program, []string{"-test.run=^TestSupervise$", path})
		cancel()
		if rest, _ := os.ReadFile(path); !strings.Contains(fmt.Sprint(err), want) || string(rest) != "unused" {
			t.Errorf("%s: %v, with %q left to do\n%s", script, err, rest, &stderr)
		}
	}
}
