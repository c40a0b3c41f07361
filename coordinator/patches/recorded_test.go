// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package patches

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

func TestRecordedFileStaysWhileASpecNamesIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		pl := newPlane()
		p := newPatches(t, pl)
		digest, path := blob(t, 0)
		errGone := errors.New("evicted from the blob store")
		isKept := func(after time.Duration, recorded *pb.RecordedModel) bool {
			pl.change(func() {
				pl.st.Specs["d"] = store.Entry[*pb.DeploymentSpec]{Value: &pb.DeploymentSpec{Name: "d", Recorded: recorded}}
			})
			<-time.After(after)
			if err := p.sweep(t.Context()); err != nil {
				t.Fatal(err)
			}
			return p.files.Has(digest)
		}
		if _, err := p.Keep("d", digest, func(string) (string, error) { return "", errGone }); !errors.Is(err, errGone) {
			t.Errorf("a missing upload: %v", err)
		}
		if _, err := p.Keep("d", digest, func(string) (string, error) { return path, nil }); err != nil {
			t.Fatal(err)
		}
		if !isKept(time.Minute, nil) {
			t.Error("the file was removed before the spec was written")
		}
		if !isKept(time.Hour, &pb.RecordedModel{Files: []*pb.RecordedFile{{Id: digest, Brought: true}}}) {
			t.Error("the file of a spec was removed")
		}
		if isKept(time.Hour, nil) {
			t.Error("an unused file stays")
		}
	})
}

func TestOnlyUnloadedEntriesReleaseTheirUploads(t *testing.T) {
	pl := newPlane()
	p := newPatches(t, pl)
	evictions := map[string]*pb.Eviction{"loaded": nil, "waiting": {Waiting: true}, "ram": {InRam: &pb.Plan{}}, "unloaded": {}}
	pl.st.Plans = map[string]store.Entry[*pb.Plan]{}
	for name, e := range evictions {
		recorded := &pb.RecordedModel{Files: []*pb.RecordedFile{{Id: name, Brought: true}}}
		pl.st.Specs[name] = store.Entry[*pb.DeploymentSpec]{Value: &pb.DeploymentSpec{Recorded: recorded}}
		pl.st.Plans[name] = store.Entry[*pb.Plan]{Value: &pb.Plan{Eviction: e}}
	}
	if needed, err := p.listNeededFiles(t.Context()); err != nil || len(needed) != 3 || needed["unloaded"] {
		t.Errorf("got %v, %v", needed, err)
	}
}
