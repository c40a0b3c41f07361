// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"time"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// renewClient is how long before its end a client's token is replaced.
const renewClient = 30 * 24 * time.Hour

// ComfyConnection returns the connection string with which the coordinator's own ComfyUI workers
// reach the cluster. They act as one client, so that they share deployments. It reuses the secret
// of kept while that is valid, with the current addresses.
func (c *Coordinator) ComfyConnection(ctx context.Context, client, kept string) (string, error) {
	all, err := store.List(ctx, c.cfg.Store, store.Clients())
	if err != nil {
		return "", fmt.Errorf("create the connection string for ComfyUI workers: %w", err)
	}
	for _, e := range all.Entries {
		if e.Value.GetName() != client {
			continue
		}
		old, err := identity.ParseConnection(kept)
		hash := identity.SecretHash(old.Secret)
		if err == nil && bytes.Equal(hash[:], e.Value.GetSecretHash()) && time.Until(time.Unix(e.Value.GetExpiresUnix(), 0)) > renewClient {
			line, err := c.cfg.Credentials.NewConnection(c.cfg.Addresses())
			if err != nil {
				return "", fmt.Errorf("create the connection string for ComfyUI workers: %w", err)
			}
			line.Secret = old.Secret
			return line.Text()
		}
		if err := store.Delete(ctx, c.cfg.Store, store.ClientKey(client), e.Revision); err != nil && !errors.Is(err, store.ErrNotFound) {
			return "", fmt.Errorf("create the connection string for ComfyUI workers: %w", err)
		}
	}
	made, err := c.createClient(ctx, &pb.CreateTokenRequest{Client: client})
	if err != nil {
		return "", fmt.Errorf("create the connection string for ComfyUI workers: %w", err)
	}
	return made.GetToken(), nil
}
