// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build unix

package main

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// program is a stand-in for distorch that knows what install.sh asks.
const program = `#!/bin/sh
case "$1" in
version) echo "version   %s" ;;
config) printf '{\n  "data_dir": "%s",\n}\n' "$HOME/data" ;;
esac
`

// publish makes a folder as `make dist` does, with the stand-in for this system.
func publish(t *testing.T, dir, version string) {
	t.Helper()
	r := release{date: time.Unix(oldest, 0).UTC()}
	for _, system := range []string{"linux-amd64", "linux-arm64", "darwin-arm64"} {
		files := []file{{"distorch/distorch", fmt.Appendf(nil, program, version, "%s"), true}}
		if err := r.write(filepath.Join(dir, "distorch-"+system+".tar.gz"), tarred, files); err != nil {
			t.Fatal(err)
		}
	}
	write(t, filepath.Join(dir, "VERSION"), version+"\n")
	if err := writeSums(dir); err != nil {
		t.Fatal(err)
	}
}

func write(t *testing.T, path, text string) {
	t.Helper()
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
}

// installer runs install.sh for a user of its own.
type installer struct{ home, base string }

func (i installer) run(t *testing.T, args ...string) (said string, err error) {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "sh", append([]string{"install.sh"}, args...)...)
	bin := filepath.Join(i.home, "bin")
	cmd.Env = []string{"HOME=" + i.home, "PATH=" + bin + ":" + os.Getenv("PATH"), "DISTORCH_BASE_URL=" + i.base, "DISTORCH_BIN_DIR=" + bin}
	out, err := cmd.CombinedOutput()
	return string(out), err
}

func (i installer) want(t *testing.T, fails bool, text string, args ...string) {
	t.Helper()
	said, err := i.run(t, args...)
	if (err != nil) != fails || !strings.Contains(said, text) {
		t.Errorf("install.sh %v (%v) lacks %q:\n%s", args, err, text, said)
	}
}

func TestInstallScript(t *testing.T) {
	files := t.TempDir()
	server := httptest.NewServer(http.FileServer(http.Dir(files)))
	defer server.Close()
	for name, base := range map[string]string{"address": server.URL + "/", "folder": files} {
		t.Run(name, func(t *testing.T) {
			i := installer{home: t.TempDir(), base: base}
			binary := filepath.Join(i.home, "bin", "distorch")
			publish(t, files, "0.2.0")
			i.want(t, true, "distorch is not installed", "--update")
			i.want(t, false, "distorch 0.2.0 is installed: "+binary)
			i.want(t, false, "distorch 0.2.0 is there already", "--update")
			publish(t, files, "0.3.0")
			i.want(t, false, "distorch 0.3.0 is in place of 0.2.0", "--update")

			if err := os.Mkdir(filepath.Join(i.home, "data"), 0o700); err != nil {
				t.Fatal(err)
			}
			i.want(t, false, "kept: "+filepath.Join(i.home, "data"), "--uninstall")
			if left, err := os.ReadDir(filepath.Join(i.home, "bin")); err != nil || len(left) > 0 {
				t.Errorf("after --uninstall the folder has %v (%v)", left, err)
			}
			if _, err := os.Stat(filepath.Join(i.home, "data")); err != nil {
				t.Errorf("the data is gone: %v", err)
			}
		})
	}
}

// TestInstallScriptRefuses: what is damaged, incomplete or foreign leaves the
// installed program as it is.
func TestInstallScriptRefuses(t *testing.T) {
	archives := []string{"distorch-linux-amd64.tar.gz", "distorch-linux-arm64.tar.gz", "distorch-darwin-arm64.tar.gz"}
	for _, tc := range []struct {
		name, want string
		damage     func(t *testing.T, dir string)
	}{
		{"another file", "is damaged or not the file of this release", func(t *testing.T, dir string) {
			for _, a := range archives {
				write(t, filepath.Join(dir, a), "<html>please log in</html>")
			}
		}},
		{"no checksum", "has no line for distorch-", func(t *testing.T, dir string) {
			sums, err := os.ReadFile(filepath.Join(dir, sumsFile))
			if err != nil {
				t.Fatal(err)
			}
			write(t, filepath.Join(dir, sumsFile), strings.ReplaceAll(string(sums), ".tar.gz", ".tgz"))
		}},
		{"no archive", "cannot get ", func(t *testing.T, dir string) {
			for _, a := range archives {
				if err := os.Remove(filepath.Join(dir, a)); err != nil {
					t.Fatal(err)
				}
			}
		}},
		{"a program that does not run", "does not run on this machine", func(t *testing.T, dir string) {
			write(t, filepath.Join(dir, "VERSION"), "9.9.9\n")
			if err := writeSums(dir); err != nil {
				t.Fatal(err)
			}
		}},
	} {
		t.Run(tc.name, func(t *testing.T) {
			files := t.TempDir()
			i := installer{home: t.TempDir(), base: files}
			publish(t, files, "0.2.0")
			i.want(t, false, "distorch 0.2.0 is installed")
			publish(t, files, "0.3.0")
			tc.damage(t, files)
			i.want(t, true, tc.want, "--update")
			left, err := os.ReadDir(filepath.Join(i.home, "bin"))
			if err != nil || len(left) != 1 {
				t.Errorf("the folder has %v (%v)", left, err)
			}
			out, err := exec.CommandContext(t.Context(), filepath.Join(i.home, "bin", "distorch"), "version").Output()
			if err != nil || !strings.Contains(string(out), "0.2.0") {
				t.Errorf("the program says %q (%v), want the one before", out, err)
			}
		})
	}
}

func TestInstallScriptDefaultLocation(t *testing.T) {
	beside, published := t.TempDir(), t.TempDir()
	publish(t, beside, "0.2.0")
	publish(t, published, "0.3.0")
	for _, tc := range []struct{ location, command, want string }{
		{"", `sh "$0"`, "distorch 0.2.0 is installed"},
		{"", `sh <"$0"`, "this build has no download location"},
		{published, `sh <"$0"`, "distorch 0.3.0 is installed"},
	} {
		if err := (&release{out: beside, downloadURL: tc.location}).writeInstallScripts("."); err != nil {
			t.Fatal(err)
		}
		cmd := exec.CommandContext(t.Context(), "sh", "-c", tc.command, filepath.Join(beside, "install.sh"))
		cmd.Env = []string{"PATH=" + os.Getenv("PATH"), "DISTORCH_BIN_DIR=" + t.TempDir()}
		if out, err := cmd.CombinedOutput(); !strings.Contains(string(out), tc.want) {
			t.Errorf("%+v: %v: %s", tc, err, out)
		}
	}
}

func TestDownloadURLIsChecked(t *testing.T) {
	for url, isValid := range map[string]bool{"": true, "https://example.com:8443/v0.2": true, "http://example.com": false, "https://example.com/?a&b": false} {
		if err := new(release).setDownloadURL(url); (err == nil) != isValid {
			t.Errorf("%q: %v", url, err)
		}
	}
}
