// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"bytes"
	"context"
	"errors"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/distorch/distorch/cmd/internal/cli"
	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/help"
	"github.com/distorch/distorch/cmd/internal/config"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// notRun matches the examples whose flags and arguments are validated without running the command.
// All other examples run against the fake coordinator.
var notRun = regexp.MustCompile(strings.Join([]string{
	`distorch firewall |^distorch (pause|resume)\b`,                       // need an administrator, or an agent's data directory
	`^sudo |^distorch (service|setup|pair|remove|leave|backup|restore)\b`, // manage this machine
	`^distorch (up|agent|coordinator|open)\b| --(watch|follow)\b| -[wf]$`, // run until interrupted
	`^distorch (quickstart|bench)\b|^distorch calibrate($| --[^c])`,       // compute for a long time
	`^distorch (kubernetes|comfy wait)\b| --(comfy|coordinator) `,         // need another server
	`^distorch comfy (submit|batches|queue|routes)\b`,                     // need a ComfyUI worker
	`^distorch stream\b`,                 // TestStreamScripts runs these on a real cluster
	`^distorch comfy guest\b`,            // needs an agent's data directory
	`^distorch models convert\b`,         // needs PyTorch
	`^distorch doctor($| -[^-]| --[^c])`, // probes this machine's ports
}, "|"))

// standIns maps the names in examples to those that the fake coordinator knows.
var standIns = map[string]string{"den": "a", "attic": "b", "flux1-dev": "demo", "distorch_demo": "demo"}

// keepsNames matches the examples whose names are of files, workers or published models.
var keepsNames = regexp.MustCompile(`^distorch (allocation|comfy|plan|models inspect)\b`)

func newRoot() *cobra.Command { return cli.NewRoot(&cmdutil.Env{}) }

// allCommands returns cmd and the commands below it, in the order of the help.
func allCommands(cmd *cobra.Command) []*cobra.Command {
	all := []*cobra.Command{cmd}
	for _, section := range help.Commands(cmd) {
		for _, e := range section.Entries {
			i := slices.IndexFunc(cmd.Commands(), func(c *cobra.Command) bool { return c.Name() == e.Name })
			all = append(all, allCommands(cmd.Commands()[i])...)
		}
	}
	return all
}

var lineContinuation = regexp.MustCompile(` \\\n +`)

// exampleLines returns the command lines of a command's examples.
func exampleLines(cmd *cobra.Command) (lines []string) {
	for line := range strings.SplitSeq(lineContinuation.ReplaceAllString(cmd.Example, " "), "\n") {
		if line != "" && !strings.HasPrefix(line, "#") {
			lines = append(lines, line)
		}
	}
	return lines
}

var shellWord = regexp.MustCompile(`'([^']*)'|"([^"]*)"|(\S+)`)

// exampleArgs returns the arguments that a shell would pass to distorch.
func exampleArgs(t *testing.T, line string) (args []string) {
	t.Helper()
	line, _, _ = strings.Cut(line, " > ")
	rest, ok := strings.CutPrefix(strings.TrimPrefix(line, "sudo "), "distorch ")
	if !ok {
		t.Fatalf("%q is not a distorch command", line)
	}
	for _, m := range shellWord.FindAllStringSubmatch(rest, -1) {
		args = append(args, m[1]+m[2]+m[3])
	}
	return args
}

// TestHelp checks that the help of every command has examples and fits 80 columns.
func TestHelp(t *testing.T) {
	t.Setenv("HOME", "/home/me") // the default of --data-dir is one word, which cannot wrap
	t.Setenv("XDG_DATA_HOME", "")
	t.Setenv("USERPROFILE", `C:\Users\me`)
	for _, cmd := range allCommands(newRoot()) {
		name := cmd.CommandPath()
		if len(exampleLines(cmd)) == 0 || !strings.HasPrefix(cmd.Example, "# ") {
			t.Errorf("%s needs examples, each below a # comment", name)
		}
		var text bytes.Buffer
		cmd.SetOut(&text)
		help.Print(cmd, nil)
		for line := range strings.SplitSeq(text.String(), "\n") {
			if n := utf8.RuneCountInString(line); n > help.Width {
				t.Errorf("%s: a line has %d columns: %s", name, n, line)
			}
		}
		cmd.Flags().VisitAll(func(f *pflag.Flag) {
			if value, _ := pflag.UnquoteUsage(f); strings.Contains(value, " ") {
				t.Errorf("%s --%s: the words in backquotes, %q, are shown as the name of the value", name, f.Name, value)
			}
		})
	}
}

var suggestedCommand = regexp.MustCompile("`((?:sudo )?distorch [^`]+)`")

// TestHints checks that the hints for unknown words suggest valid command lines.
func TestHints(t *testing.T) {
	for word := range strings.FieldsSeq("stop unload rm join logs ls ps start load generate pull install gpus") {
		suggested := suggestedCommand.FindAllStringSubmatch(help.Hint(word), -1)
		if len(suggested) == 0 {
			t.Errorf("the hint for %s names no command", word)
		}
		for _, m := range suggested {
			if err := validate(exampleArgs(t, m[1])); err != nil {
				t.Errorf("the hint for %s: %s: %v", word, m[1], err)
			}
		}
	}
}

// validate parses a command line and checks its arguments, flags and configuration values.
func validate(args []string) error {
	cmd, args, err := newRoot().Find(args)
	if err != nil {
		return err
	}
	if err := cmd.ParseFlags(args); err != nil {
		return err
	}
	args = cmd.Flags().Args()
	if cmd.HasSubCommands() && len(args) > 0 {
		return cmdutil.UnknownCommand(cmd, args[0])
	}
	_, err = config.Load(cmd.Flags(), "")
	return errors.Join(err, cmd.ValidateArgs(args), cmd.ValidateRequiredFlags(), cmd.ValidateFlagGroups())
}

// TestExamples runs the examples of every command. Each example has its own fake coordinator and
// home directory.
func TestExamples(t *testing.T) {
	seen := map[string]bool{}
	for _, cmd := range allCommands(newRoot()) {
		for _, line := range exampleLines(cmd) {
			if seen[line] {
				continue
			}
			seen[line] = true
			t.Run(cmd.CommandPath(), func(t *testing.T) {
				t.Parallel()
				args := exampleArgs(t, line)
				if err := validate(args); err != nil {
					t.Fatalf("%s: %v", line, err)
				}
				if !notRun.MatchString(line) {
					runExample(t, line, args)
				}
			})
		}
	}
}

func runExample(t *testing.T, line string, args []string) {
	home := t.TempDir()
	writeExampleFiles(t, home, line)
	ctx, cancel := context.WithCancel(t.Context())
	f, done, err := startFake(ctx, filepath.Join(home, ".fake"))
	if err != nil {
		cancel()
		t.Fatal(err)
	}
	defer func() { cancel(); <-done }()
	flux := &pb.DeploymentSpec{Name: "flux", Workload: &pb.Workload{Dims: map[string]int64{"width": 128, "height": 128, "text_tokens": 5, "batch": 1}}}
	if _, err := f.Deploy(ctx, &pb.DeployRequest{Spec: flux}); err != nil {
		t.Fatal(err)
	}
	for i, arg := range args {
		if name, ok := standIns[arg]; ok && !keepsNames.MatchString(line) {
			args[i] = name
		}
	}
	cmd := exec.CommandContext(ctx, "distorch", args...)
	cmd.Dir = home
	cmd.Env = append(os.Environ(), "HOME="+home, "USERPROFILE="+home, "DISTORCH_DATA_DIR="+f.dataDir, "DISTORCH_CLIENT_COORDINATOR="+f.address)
	var stderr bytes.Buffer
	cmd.Stdout, cmd.Stderr = io.Discard, &stderr
	// The fake cluster has a broken GPU and a damaged file for doctor and models verify to find.
	if err := cmd.Run(); err != nil && cmd.ProcessState.ExitCode() != cmdutil.ExitBroken {
		t.Errorf("%s: %v\n%s", line, err, &stderr)
	}
}

// writeExampleFiles creates the files that an example names.
func writeExampleFiles(t *testing.T, home, line string) {
	t.Helper()
	err := errors.Join(
		os.MkdirAll(filepath.Join(home, "ComfyUI", "custom_nodes"), 0o700),
		os.WriteFile(filepath.Join(home, "deployments.yaml"), []byte("deployments: {flux: {model: demo}}\n"), 0o600),
		os.WriteFile(filepath.Join(home, "login.txt"), []byte("user:password\n"), 0o600),
	)
	for name, source := range map[string]string{
		"flux1-dev.safetensors": "demo/demo.safetensors",
		"offload.csv":           "placement/forecast/testdata/distorch-published-flux-q8.csv",
		"new.png":               "comfyui/icon.png",
		"old.png":               "comfyui/icon.png",
		"a.latent":              "comfyui/nodes/words.safetensors",
		"b.latent":              "comfyui/nodes/words.safetensors",
		"home.yaml":             "examples/clusters/home-two-pcs-10gbe.yaml",
	} {
		if strings.Contains(line, name) { // a copy, because symbolic links need a privilege on Windows
			content, readErr := os.ReadFile(filepath.Join("..", "..", source))
			err = errors.Join(err, readErr, os.WriteFile(filepath.Join(home, name), content, 0o600))
		}
	}
	if golden := "model/arch/testdata/golden/flux/dev"; strings.Contains(line, golden) {
		err = errors.Join(err, os.CopyFS(filepath.Join(home, golden), os.DirFS(filepath.Join("..", "..", golden))))
	}
	if err != nil {
		t.Fatal(err)
	}
}

func (f *fakeServer) ListCoordinators(context.Context, *pb.ListCoordinatorsRequest) (*pb.ListCoordinatorsResponse, error) {
	return &pb.ListCoordinatorsResponse{}, nil
}

func (f *fakeServer) RemoveCoordinator(context.Context, *pb.RemoveCoordinatorRequest) (*pb.RemoveCoordinatorResponse, error) {
	return &pb.RemoveCoordinatorResponse{}, nil
}
