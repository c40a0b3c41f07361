// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"
	"time"

	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/workfile"
)

// ownersDisk is a copyRig whose attic was set up by clicks, with its copies on a drive of 500 GB.
type ownersDisk struct {
	*copyRig
	link   *slowDownlink
	folder string
	free   atomic.Int64
}

func newOwnersDisk(t *testing.T, keepFree bool) *ownersDisk {
	d := &ownersDisk{}
	d.free.Store(100e9)
	d.copyRig = newCopyRigWith(t, func(a *Agent, link *slowDownlink) {
		d.link = link
		d.folder = filepath.Join(a.Config.DataDir, "weights")
		a.Config.Models.CacheDir = d.folder
		a.Config.Agent.RecordWork = true
		if keepFree {
			a.Config.Models.CacheKeepFree = 10e9
		}
		a.readDisk = func(string) (int64, int64, error) { return d.free.Load(), 500e9, nil }
	})
	return d
}

func (d *ownersDisk) connectDrive() {
	if err := os.Mkdir(d.folder, 0o700); err != nil {
		d.Fatal(err)
	}
}

// awaitWork waits for a status on the owner's screen.
func (d *ownersDisk) awaitWork(what string, isReached func(workfile.Status) bool) {
	d.Helper()
	for range 600 {
		if isReached(workfile.Read(d.atticDir, os.Getpid())) {
			return
		}
		backoff.Sleep(d.Context(), time.Second/2)
	}
	d.Fatalf("no status with %s; the last is %+v", what, workfile.Read(d.atticDir, os.Getpid()))
}

func TestCopiesLeaveTheOwnersSpace(t *testing.T) {
	simulate(t, func(t *testing.T) {
		d := newOwnersDisk(t, true)
		d.connectDrive()
		d.free.Store(10.01e9)
		d.prompt("demo")
		d.awaitWork("a full disk", func(s workfile.Status) bool { return s.Failure.Cause == workfile.CauseDiskFull })
		d.free.Store(11e9)
		d.awaitWork("a bar", func(s workfile.Status) bool {
			return s.Copy.CopiedBytes > 0 && s.Copy.SecondsLeft > 0 && s.Failure.Model == "" && len(s.Devices) == 1
		})
		d.expect("demo:complete")
		time.Sleep(30 * time.Second)
		d.expect("demo:complete")
		d.free.Store(9e9)
		d.expect("")
	})
}

func TestCopyOfAReplacedFileIsDeletedOnlyAfterSetup(t *testing.T) {
	for name, want := range map[string]string{"clicks": "", "commands": "demo:complete"} {
		t.Run(name, func(t *testing.T) {
			simulate(t, func(t *testing.T) {
				d := newOwnersDisk(t, name == "clicks")
				d.connectDrive()
				d.prompt("demo")
				d.expect("demo:complete")
				if name == "commands" {
					d.free.Store(0)
				}
				if err := os.WriteFile(d.path, d.finetune(), 0o600); err != nil {
					t.Fatal(err)
				}
				time.Sleep(130 * time.Second)
				d.expect(want)
			})
		})
	}
}

func TestNothingIsWrittenWhileTheDriveIsMissing(t *testing.T) {
	simulate(t, func(t *testing.T) {
		d := newOwnersDisk(t, true)
		requireNoFolder := func() {
			t.Helper()
			d.awaitWork("a failure", func(s workfile.Status) bool { return s.Failure.Model != "" })
			d.prompt("demo")
			if _, err := os.Stat(d.folder); err == nil {
				t.Fatal("the folder was created on the mount point's disk")
			}
		}
		d.prompt("demo")
		requireNoFolder()
		d.connectDrive()
		d.awaitWork("a bar", func(s workfile.Status) bool { return s.Copy.CopiedBytes > 0 })
		if os.Rename(d.folder, d.folder+"-unmounted") == nil { // Windows cannot move a folder with open files.
			requireNoFolder()
			d.connectDrive()
		}
		d.awaitWork("a further bar", func(s workfile.Status) bool { return s.Copy.CopiedBytes > 0 })
		d.expect("demo:complete")
	})
}

func TestCopyAt2MbitWithStalls(t *testing.T) {
	simulate(t, func(t *testing.T) {
		d := newOwnersDisk(t, true)
		d.connectDrive()
		d.link.mu.Lock()
		d.link.perByte = 10 * perByteAt20Mbit
		d.link.mu.Unlock()
		d.prompt("demo")
		hasBegun := false
		for round := 0; ; round++ {
			time.Sleep(5 * time.Second)
			s := workfile.Read(d.atticDir, os.Getpid())
			if s.Failure.Model != "" || round == 60 {
				t.Fatalf("after %d s the status is %+v", 5*round, s)
			}
			if hasBegun && s.Copy.Model == "" {
				break
			}
			hasBegun = s.Copy.Model != ""
			d.link.mu.Lock()
			d.link.freeAt = time.Now().Add(2500 * time.Millisecond) // as in TCP's retransmission backoff
			d.link.mu.Unlock()
		}
		d.expectContent(d.raw)
	})
}
