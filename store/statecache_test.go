// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"context"
	"testing"

	distorchv1 "github.com/distorch/distorch/proto/distorch/v1"
)

func TestReadStateDecodesARecordOnce(t *testing.T) { simulate(t, testReadStateDecodesARecordOnce) }

func testReadStateDecodesARecordOnce(t *testing.T, b *bench) {
	reader, writer := b.coordinator(t), b.coordinator(t)
	readAfter := func(_ int64, writeErr error) *State {
		t.Helper()
		st, err := reader.ReadState(t.Context())
		if writeErr != nil || err != nil {
			t.Fatal(writeErr, err)
		}
		return st
	}
	first := readAfter(Put(t.Context(), writer, ModelKey("m"), &distorchv1.ModelRecord{Name: "old"}))
	withSpec := readAfter(Put(t.Context(), writer, SpecKey("d"), &distorchv1.DeploymentSpec{Name: "d"}))
	if withSpec.Models["m"].Value != first.Models["m"].Value || len(withSpec.Specs) != 1 || len(first.Specs) != 0 {
		t.Errorf("another record was written: got %+v after %+v", withSpec, first)
	}
	if again := readAfter(0, nil); again != withSpec || again.Specs["d"].Value.GetName() != "d" {
		t.Errorf("nothing was written, but the records were transferred again, or are wrong: %+v", again)
	}
	renamed := readAfter(Put(t.Context(), writer, ModelKey("m"), &distorchv1.ModelRecord{Name: "new"}))
	if renamed.Models["m"].Value.GetName() != "new" || first.Models["m"].Value.GetName() != "old" {
		t.Errorf("the model was renamed: got %+v after %+v", renamed, first)
	}
	if renamed.Specs["d"].Value != withSpec.Specs["d"].Value {
		t.Error("the unchanged spec was decoded again")
	}
	_, err := writer.client.Delete(t.Context(), SpecKey("d").name)
	if deleted := readAfter(0, err); len(deleted.Specs) != 0 || len(renamed.Specs) != 1 {
		t.Errorf("the spec was deleted: got %+v after %+v", deleted, renamed)
	}
}

func TestReadStateUsesTheRecordsOfTheWatch(t *testing.T) {
	simulate(t, testReadStateUsesTheRecordsOfTheWatch)
}

func testReadStateUsesTheRecordsOfTheWatch(t *testing.T, b *bench) {
	reader, writer := b.coordinator(t), b.coordinator(t)
	ctx, cancel := context.WithCancel(t.Context())
	seen, ended := make(chan struct{}, 8), make(chan error)
	go func() { ended <- reader.WatchState(ctx, func(*State) error { seen <- struct{}{}; return nil }) }()
	defer func() { cancel(); <-ended }()
	<-seen
	readAfter := func(_ any, writeErr error) *State {
		t.Helper()
		if writeErr != nil {
			t.Fatal(writeErr)
		}
		<-seen
		records := reader.lastRead.Load()
		st, err := reader.ReadState(ctx)
		if err != nil || reader.lastRead.Load() != records {
			t.Fatalf("the records were transferred again, or not read: %v", err)
		}
		return st
	}
	readAfter(Put(ctx, writer, ModelKey("m"), &distorchv1.ModelRecord{Name: "model"}))
	both := readAfter(Put(ctx, writer, SpecKey("d"), &distorchv1.DeploymentSpec{Name: "d"}))
	if both.Models["m"].Value.GetName() != "model" || both.Specs["d"].Value.GetName() != "d" {
		t.Errorf("a model and a spec were written: got %+v", both)
	}
	if st := readAfter(writer.client.Delete(ctx, ModelKey("m").name)); len(st.Models) != 0 || len(st.Specs) != 1 {
		t.Errorf("the model was deleted: got %+v", st)
	}
	if st := readAfter(writer.client.Delete(ctx, SpecKey("d").name)); len(st.Specs) != 0 {
		t.Errorf("the spec was deleted: got %+v", st)
	}
}
