// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/transport"
)

func TestOnlyNamesOfPeersAreRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var names peerNames
		var read []string
		readName := func(_ context.Context, id string) string {
			read = append(read, id)
			return map[string]string{"a": "attic", "d": "den"}[id]
		}
		peers := []transport.Traffic{{Peer: "a"}, {Peer: "c"}, {Peer: "c"}, {Peer: "d"}}
		names.resolve(peers[:3], readName)
		if diff := cmp.Diff(map[string]string{"a": "attic", "c": "coordinator", "d": "den"}, names.resolve(peers, readName)); diff != "" {
			t.Error(diff)
		}
		<-time.After(namesRefreshInterval)
		names.resolve(peers, readName)
		if diff := cmp.Diff([]string{"a", "c", "d", "c"}, read); diff != "" {
			t.Error(diff)
		}
	})
}
