// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package migrate

import pb "github.com/distorch/distorch/proto/distorch/v1"

// CoordinatorRecord copies the capability flags of protocol 1 from a coordinator's previous record, where they are
// unknown fields. During a rolling upgrade, a coordinator of that protocol refuses recorded models, state bits and
// causal models unless every record has the flags. Queued prompts that need them would fail.
//
// It is no step, because each coordinator replaces its own record at each start.
func CoordinatorRecord(r, previous *pb.CoordinatorRecord) {
	r.ProtoReflect().SetUnknown(previous.ProtoReflect().GetUnknown())
}
