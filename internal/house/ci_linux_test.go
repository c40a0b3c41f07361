// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package house

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// newCheckout copies the CI scripts into a new repository, where each part only prints its name.
// A part fails in its first command if FAIL names it. The result runs a shell command there.
func newCheckout(t *testing.T) func(command string) (output string, code int) {
	t.Helper()
	files := map[string]string{".gitignore": ".cache"}
	for _, name := range []string{".ci/run", ".ci/full", ".ci/runner.sh"} {
		files[name] = contents(t, name)
	}
	for _, m := range regexp.MustCompile(`(?m)^part_(\w+)`).FindAllStringSubmatch(contents(t, ".ci/parts.sh"), -1) {
		const part = `part_@() { [ "${FAIL:-}" != @ ]; echo "ran @ $TESTS"; }`
		files[".ci/parts.sh"] += strings.ReplaceAll(part, "@", m[1]) + "\n"
	}
	dir := t.TempDir()
	os.Mkdir(filepath.Join(dir, ".ci"), 0o755)
	for name, text := range files {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	run := func(command string) (string, int) {
		cmd := exec.CommandContext(t.Context(), "sh", "-c", command)
		cmd.Dir, cmd.Env = dir, []string{"PATH=" + os.Getenv("PATH")}
		out, _ := cmd.CombinedOutput()
		return string(out), cmd.ProcessState.ExitCode()
	}
	if out, code := run("git init && git add . && git -c user.name=test -c user.email=test@example.com commit -m test"); code != 0 {
		t.Fatal(out)
	}
	return run
}

func TestCIScripts(t *testing.T) {
	run := newCheckout(t)
	for _, step := range []struct {
		command      string
		code         int
		want, absent string
	}{
		{"bash .ci/run", 0, "ran go short", "FAILED"},
		{"cat .cache/ci/run/go.time", 0, "s (CPU:", "ran go"},
		{"FAIL=go bash .ci/run", 1, "ran install", "ran go"},
		{"FAIL=lint bash .ci/run", 1, "ran chart", "ran lint"},
		{"FAIL=pack bash .ci/run", 1, "ran chaos", "ran pack"},
		{"FAIL=queues bash .ci/run", 1, "ran pythons", "ran queues"},
		{"bash .ci/run pack", 0, "ran pack short", "ran go"},
		{"FAIL=go bash .ci/run go pack", 1, "ran pack", "ran go"},
		{"bash .ci/run go typo", 2, "there is no part typo", "ran go"},
		{"FAIL=race bash .ci/full", 1, "ran windows all", "ran s3"},
		{"bash .ci/full --resume", 0, "ran race", "ran windows"},
		{"echo 1 >new && bash .ci/full --resume s3 go", 0, "ran go", "ran race"},
		{"bash .ci/full", 0, "ran household all", "FAILED"},
		{"bash .ci/run go; bash .ci/run --help; cat .cache/ci/run/go.result", 0, "usage: .ci/run", "No such file"},
		{"bash .ci/full go typo", 2, "there is no part typo", "ran go"},
	} {
		out, code := run(step.command)
		if code != step.code || !strings.Contains(out, step.want) || strings.Contains(out, step.absent) {
			t.Errorf("%s: got code %d, want %d with %q and without %q:\n%s", step.command, code, step.code, step.want, step.absent, out)
		}
	}
}

// The real parts run here, with a make that does nothing.
func TestFullFailsWithoutComfyUI(t *testing.T) {
	run := newCheckout(t)
	const doNothing = `
		make() { :; }
		install_packages() { :; }
		part_install() { :; }
	`
	script := "cat >.ci/parts.sh <<'END'\n" + contents(t, ".ci/parts.sh") + doNothing + "\nEND\nbash .ci/full"
	out, code := run(script)
	var failed []string
	for _, row := range regexp.MustCompile(`(?m)^(\w+) +FAILED .*COMFYUI_DIR names no checkout`).FindAllStringSubmatch(out, -1) {
		failed = append(failed, row[1])
	}
	want := []string{"worker", "comfyui", "home", "setup", "household"}
	if code != 1 || !slices.Equal(failed, want) || !strings.Contains(out, " 5 failed") {
		t.Errorf("got code %d, want 1 and that only %v fail for lack of COMFYUI_DIR:\n%s", code, want, out)
	}
}

func TestWorkflowRunsEveryPart(t *testing.T) {
	matrix := regexp.MustCompile(`parts: \[.*\]`).FindString(contents(t, ".github/workflows/ci.yml"))
	hosted := word.FindAllString(matrix, -1)
	out, _ := newCheckout(t)("bash .ci/run")
	parts := regexp.MustCompile(`(?m)^(\w+) +passed`).FindAllStringSubmatch(out, -1)
	if len(parts) == 0 {
		t.Fatal(out)
	}
	for _, part := range parts {
		if !slices.Contains(hosted, part[1]) {
			t.Errorf("add the part %s of .ci/run to .github/workflows/ci.yml", part[1])
		}
	}
}
