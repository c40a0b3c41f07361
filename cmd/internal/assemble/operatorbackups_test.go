// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"bytes"
	"slices"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/cmd/internal/backup"
	"github.com/distorch/distorch/cmd/internal/revocation"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// dayBackup is a backup file with the state that it must bring back.
type dayBackup struct {
	number int
	file   []byte
	state  dayState
}

func (d *operatorDay) backUp() {
	d.note("make backup %d", len(d.backups))
	synctest.Wait() // A prompt that ends while the backup is written may fail after the restore.
	d.collectPrompts()
	var file bytes.Buffer
	_, err := backup.WriteContents(testContext(d), d.coordinator.dir, backup.WithResults, "test", time.Now(), &file, d.log)
	d.must(err)
	d.backups = append(d.backups, dayBackup{len(d.backups), file.Bytes(), d.state.clone()})
}

// restore restores any earlier backup, or makes the first one.
func (d *operatorDay) restore() {
	if len(d.backups) == 0 {
		d.backUp()
		return
	}
	d.restoreBackup(pick(d.random, d.backups...), d.random.IntN(2) == 0)
}

// restoreBackup follows docs/guides/backup.md. It requires what that page promises, and withdraws by hand
// the access that may return.
func (d *operatorDay) restoreBackup(b dayBackup, isDirectoryLost bool) {
	d.note("restore backup %d, into an empty directory: %v", b.number, isDirectoryLost)
	replaced := d.state
	var access backup.Access
	var returned []*dayNode
	d.load.setPlaceable(false) // until the nodes have registered again
	d.withoutCoordinator(func() {
		if isDirectoryLost {
			d.config.DataDir, replaced = d.TempDir(), dayState{}
		}
		dir := openDir(d, d.config.DataDir)
		staged, err := backup.Stage(testContext(d), bytes.NewReader(b.file), dir, d.log)
		d.must(err)
		_, err = staged.Adopt(dir, d.began) // a clock that stands still
		d.must(err)
		d.collectPrompts()
		d.state, access = b.state.clone(), staged.Access
		returned = d.reviewNodes(access.Nodes, replaced)
	})
	for _, n := range returned {
		if d.hasWitness(n, b.state.joins[n]) {
			d.await(func() error { return d.checkNodeIsOut(n) })
			continue
		}
		d.note("remove %s by hand", n.name)
		_, _ = d.control.RemoveNode(d.Context(), &pb.RemoveNodeRequest{Name: n.name}) // check() finds a failure
	}
	d.reviewClients(access, replaced)
}

// reviewClients requires that only clients of the replaced state keep their access. It resumes the suspended
// clients that should have access, and leaves the others suspended.
func (d *operatorDay) reviewClients(access backup.Access, replaced dayState) {
	for _, c := range d.clients {
		isListed, isSuspended := slices.Contains(access.Clients, c.name), slices.Contains(access.SuspendedClients, c.name)
		hadAccess := d.state.clients[c] && replaced.clients[c]
		switch {
		case isListed != (hadAccess && access.Compared):
			d.Fatalf("the restore lists %s with access: %v", c.name, isListed)
		case !isListed && !isSuspended && (hadAccess || d.state.clients[c] && replaced.clients == nil):
			d.Fatalf("the restore has lost the token of %s", c.name)
		case isSuspended && !c.isRevoked:
			d.note("resume %s", c.name)
			mustCall(d, d.control.ResumeToken, &pb.ResumeTokenRequest{Client: c.name})
			d.state.clients[c] = true
		case !isListed:
			delete(d.state.clients, c)
		}
	}
}

// reviewNodes compares the nodes that a restore lists with the expected ones. It returns those that have
// their access back from an earlier join, and stops the agents that have none.
func (d *operatorDay) reviewNodes(listed []string, replaced dayState) (returned []*dayNode) {
	for _, n := range d.nodes {
		isListed, join := slices.Contains(listed, n.name), d.state.joins[n]
		switch {
		case join == n.joins && !n.isRemoved:
			if !isListed {
				d.Fatalf("%s has lost its access", n.name)
			}
			continue
		case isListed && (join == 0 || replaced.removed[n] && join == n.joins):
			d.Fatalf("%s has access after the restore", n.name)
		case isListed:
			returned = append(returned, n)
		}
		if join > 0 || d.state.removed[n] {
			d.markRemoved(n)
		}
		d.stopAgent(n)
	}
	return returned
}

// hasWitness reports whether a running node has seen the removal that followed a node's last join.
func (d *operatorDay) hasWitness(removed *dayNode, join int) bool {
	return join == removed.joins && slices.ContainsFunc(filter(d.nodes, isRunning), func(n *dayNode) bool {
		return len((&revocation.List{Dir: n.dir, Log: d.log}).Saved()[removed.id].GetProof()) > 0
	})
}
