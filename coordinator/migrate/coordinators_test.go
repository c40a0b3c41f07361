// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package migrate

import (
	"bytes"
	"testing"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// A coordinator of protocol 1 refuses recorded models unless every coordinator's record has field 530.
func TestUpgradedRecordKeepsUnknownFields(t *testing.T) {
	t.Parallel()
	field := protowire.AppendVarint(protowire.AppendTag(nil, 530, protowire.VarintType), 1)
	previous := &pb.CoordinatorRecord{}
	if err := proto.Unmarshal(field, previous); err != nil {
		t.Fatal(err)
	}
	previous.Version = "old"
	r := &pb.CoordinatorRecord{Version: "new"}
	CoordinatorRecord(r, previous)
	stored, err := proto.Marshal(r)
	if err != nil || !bytes.HasSuffix(stored, field) || r.Version != "new" {
		t.Errorf("the new record is %v (%v)", r, err)
	}
}
