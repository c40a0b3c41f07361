// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package migrate

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/distorch/distorch/coordinator/internal/history"
	"github.com/distorch/distorch/internal/base/storageversion"
	"github.com/distorch/distorch/internal/base/wholefile"
)

var quiet = slog.New(slog.DiscardHandler)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// storedTime has more digits than a float64 keeps.
const storedTime = 1777636800123456789

// planChange returns a line of a history file.
func planChange(fields string) string {
	body := fmt.Sprintf(`{"record":{"id":"1","first_unix_nanos":%d,"unix_nanos":%[1]d,"source":"c","incarnation":"i","sequence":1,`+
		`"kind":"plan_changed","level":0,"text":"t","fields":{"deployment":"flux",%s}}}`, storedTime, fields)
	return checksum([]byte(body)) + " " + body + "\n"
}

func dirWithHistory(t *testing.T, content string) string {
	t.Helper()
	dir := t.TempDir()
	must(t, os.Mkdir(filepath.Dir(historyPath(dir)), 0o700))
	must(t, os.WriteFile(historyPath(dir), []byte(content), 0o600))
	return dir
}

func TestMigratedEventsNameTheirMachine(t *testing.T) {
	for _, c := range []struct{ fields, machine, cause string }{
		{`"cause":"node_unreachable","why":"node den cannot be reached at den:1: refused"`, "den", "Machine den stopped answering."},
		{`"cause":"node_unreachable","why":"node den, which keeps blocks, cannot be reached: refused"`, "den", "Machine den stopped answering."},
		{`"cause":"node_unreachable","why":"nodes den and attic do not reach each other"`, "", "Machines den and attic do not reach each other."},
		{`"cause":"device_lost","why":"node den lost device cuda:0: the driver failed"`, "den", "Machine den lost device cuda:0."},
		{`"cause":"unloaded","trigger":"device_lost","why":"node den lost device cpu"`, "den", "Machine den lost device cpu."},
		{`"cause":"files_differ","why":"node den: its copy differs"`, "den", "Machine den: its copy differs."},
	} {
		dir, log := dirWithHistory(t, planChange(c.fields)), history.New()
		must(t, Directory(dir).Migrate(t.Context(), storageversion.Current, "v2"))
		history.Load(log, filepath.Dir(historyPath(dir)), quiet)
		if e := log.Entries(); len(e) != 1 || e[0].Machine != c.machine || e[0].Cause != c.cause || !e[0].Time.Equal(time.Unix(0, storedTime)) {
			t.Errorf("%s: %+v", c.fields, e)
		}
	}
}

func TestOtherLinesKeepTheirBytes(t *testing.T) {
	old := planChange(`"cause":"node_left","why":"node den left the cluster"`)
	for name, line := range map[string]string{
		"current":    planChange(`"cause":"node_left","why":"node den 2 left the cluster","failed_node":"den 2"`),
		"no failure": planChange(`"cause":"drained","why":"node den is paused"`),
		"damaged":    strings.Replace(old, "den", "dem", 1),
		"torn":       old[:len(old)-9],
		"cursors":    checksum([]byte(`{"cursors":{}}`)) + ` {"cursors":{}}` + "\n",
	} {
		if HasOldFiles(dirWithHistory(t, line)) {
			t.Errorf("%s: it counts as old", name)
		}
		if got := string(convertHistory([]byte(old + line))); got != string(convertHistory([]byte(old)))+line {
			t.Errorf("%s: after an old line, the file is\n%s", name, got)
		}
	}
}

// A write is atomic, so a kill after it leaves the same files as a full disk at the next one.
func TestDirectorySurvivesAFailureOfEachWrite(t *testing.T) {
	const writes = 3 // the record, the history and the record
	old := []byte(planChange(`"cause":"node_left","why":"node den left the cluster"`))
	want := convertHistory(old)
	for limit := range writes + 1 {
		dir, done := dirWithHistory(t, string(old)), 0
		write := func(path string, mode fs.FileMode, content []byte) error {
			if done++; done > limit {
				return syscall.ENOSPC
			}
			return wholefile.Bytes(path, mode, content)
		}
		place := directory(dir, write)
		place.Swap = func(_ context.Context, _, next []byte) error {
			return write(filepath.Join(dir, storageversion.File), wholefile.Private, next)
		}
		err := place.Migrate(t.Context(), storageversion.Current, "v2")
		if errors.Is(err, syscall.ENOSPC) != (limit < writes) || err != nil && !strings.Contains(err.Error(), "start distorch again") {
			t.Fatalf("with %d writes: %v", limit, err)
		}
		if r, err := storageversion.ReadDir(dir); err != nil || r.IsCurrent() != (limit == writes) {
			t.Errorf("after %d writes, the record is %+v (%v)", limit, r, err)
		}
		must(t, Directory(dir).Migrate(t.Context(), storageversion.Current, "v2"))
		got, err := os.ReadFile(historyPath(dir))
		must(t, err)
		if r, err := storageversion.ReadDir(dir); err != nil || !r.IsCurrent() || !bytes.Equal(got, want) || bytes.Equal(got, old) {
			t.Errorf("stopped after %d writes and started again: %+v (%v), with the history\n%s", limit, r, err, got)
		}
	}
}
