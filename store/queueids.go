// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"context"
	"fmt"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// QueuesInUse returns the ids of the prompt queues that hold a prompt, a history entry or a batch.
func (s *Store) QueuesInUse(ctx context.Context) (ids []string, err error) {
	ctx, cancel := s.call(ctx)
	defer cancel()
	for from := queueRoot; ; {
		resp, err := s.client.Get(ctx, from, clientv3.WithRange(clientv3.GetPrefixRangeEnd(queueRoot)), clientv3.WithLimit(1), clientv3.WithKeysOnly())
		if err != nil {
			return nil, fmt.Errorf("list the prompt queues: %w", explain(err))
		}
		if len(resp.Kvs) == 0 {
			return ids, nil
		}
		key := string(resp.Kvs[0].Key)
		id, record, _ := strings.Cut(strings.TrimPrefix(key, queueRoot), "/")
		if from = key + "\x00"; record != commitMarker && !strings.HasPrefix(record, "state/") { // an empty queue has these too
			ids, from = append(ids, id), clientv3.GetPrefixRangeEnd(queueRoot+id+"/")
		}
	}
}
