// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package service

import (
	"encoding/xml"
	"errors"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"
)

// awkward has what a path may hold and what a unit reads as something else.
func awkward(t *testing.T) Spec {
	t.Helper()
	program, err := os.Executable() // systemd wants one that is there
	if err != nil {
		t.Fatal(err)
	}
	return Spec{
		Program: program, Args: []string{"up", "--config", `/etc/my "files"/100%/a$b\c.yaml`, "--no-agent=true", ""},
		User: "root", State: "/var/lib/distorch", Default: true,
	}
}

func TestUnit(t *testing.T) {
	s := awkward(t)
	s.Program = "/usr/local/bin/distorch"
	unit := Unit(s)
	for _, line := range []string{
		`ExecStart=/usr/local/bin/distorch up --config "/etc/my \"files\"/100%%/a$$b\\c.yaml" --no-agent=true ""`,
		"User=root", "StateDirectory=distorch", "Restart=always", "KillMode=mixed", "TimeoutStopSec=60", "WantedBy=multi-user.target",
	} {
		if !strings.Contains(unit, "\n"+line+"\n") {
			t.Errorf("the unit has no line %s:\n%s", line, unit)
		}
	}
	if strings.Contains(unit, "RestartPreventExitStatus") {
		t.Error("the service would not restart after a panic, whose exit code is 2")
	}
	verify(t, Unit(awkward(t)))
	if s.StopWithin = 10 * time.Minute; !strings.Contains(Unit(s), "\nTimeoutStopSec=630\n") || !strings.Contains(Plist(s, "log"), "<integer>630</integer>") {
		t.Error("the system would kill the service during its handover")
	}
	if s.Default = false; strings.Contains(Unit(s), "StateDirectory") {
		t.Error("systemd makes a folder that is not used")
	}
}

// verify asks systemd itself about a unit, where it is installed.
func verify(t *testing.T, unit string) {
	t.Helper()
	analyze, err := exec.LookPath("systemd-analyze")
	if err != nil {
		return
	}
	file := filepath.Join(t.TempDir(), Name+".service")
	if err := os.WriteFile(file, []byte(unit), 0o600); err != nil {
		t.Fatal(err)
	}
	out, err := exec.CommandContext(t.Context(), analyze, "verify", "--man=no", file).CombinedOutput()
	said := slices.DeleteFunc(strings.Split(string(out), "\n"), func(line string) bool { return !strings.Contains(line, Name+".service") })
	if err != nil || len(said) > 0 {
		t.Errorf("systemd-analyze verify: %v\n%s", err, out)
	}
}

// The property list is well-formed and has the command line word for word.
func TestPlist(t *testing.T) {
	s := awkward(t)
	s.Args = append(s.Args, "<a&b>")
	var words []string
	d := xml.NewDecoder(strings.NewReader(Plist(s, "/Library/Logs/distorch/distorch.log")))
	array := false
	for {
		token, err := d.Token()
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			t.Fatal(err)
		}
		switch e := token.(type) {
		case xml.StartElement:
			if array = array || e.Name.Local == "array"; array && e.Name.Local == "string" {
				var word string
				if err := d.DecodeElement(&word, &e); err != nil {
					t.Fatal(err)
				}
				words = append(words, word)
			}
		case xml.EndElement:
			array = array && e.Name.Local != "array"
		}
	}
	if want := append([]string{s.Program}, s.Args...); !slices.Equal(words, want) {
		t.Errorf("command line %q, want %q", words, want)
	}
}
