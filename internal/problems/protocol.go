// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package problems

import (
	"slices"

	"github.com/distorch/distorch/internal/base/protocol"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// CompareProtocol returns nil if a node speaks the protocol of this process, which it calls the coordinator. It also
// returns nil without a record.
func CompareProtocol(r *pb.NodeRecord) *protocol.Mismatch {
	if r.GetProtocolMax() == 0 {
		return nil
	}
	return protocol.Compare(r.GetName(), r.GetProtocolMax(), "the coordinator")
}

// ProtocolMismatch returns the problem of a node whose protocol is not that of its coordinator.
func ProtocolMismatch(m *protocol.Mismatch) *pb.Finding {
	return &pb.Finding{Severity: pb.Finding_BROKEN, Check: CheckProtocol, Text: m.Text + ", so they do not work together", Mend: m.Fix}
}

// IsAboutProtocol reports whether a problem is a ProtocolMismatch.
func IsAboutProtocol(f *pb.Finding) bool { return f.GetCheck() == CheckProtocol }

// describeProtocol returns a node's ProtocolMismatch, unless the node has recorded it.
func describeProtocol(r *pb.NodeRecord) []*pb.Finding {
	if m := CompareProtocol(r); m != nil && !slices.ContainsFunc(r.GetProblems(), IsAboutProtocol) {
		return []*pb.Finding{ProtocolMismatch(m)}
	}
	return nil
}
