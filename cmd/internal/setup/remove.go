// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"context"
	"errors"
	"fmt"

	"github.com/distorch/distorch/cmd/internal/setup/flow"
	"github.com/distorch/distorch/cmd/internal/setup/screen"
	"github.com/distorch/distorch/internal/base/backoff"
)

// ListCreated describes everything that Remove would delete. It changes nothing, and fails while distorch
// runs without a manager.
func ListCreated(ctx context.Context, o Options) ([]string, error) {
	sys := &localSystem{Options: o}
	if o.hasService() {
		return nil, errors.New("distorch is installed as a service; remove that with `distorch service uninstall`")
	}
	if how := sys.findExternal(); how != "" && !isLocked(o.folder(), lockFile) {
		return nil, fmt.Errorf("distorch runs %s with the data directory %s; stop it first", how, o.Config.DataDir)
	}
	return sys.listCreated(ctx), nil
}

// Remove performs "Remove from this PC" without a further confirmation, and returns notes for the user.
// If a manager runs, Remove posts the actions to it.
func Remove(ctx context.Context, o Options) ([]string, error) {
	if !isLocked(o.folder(), lockFile) {
		m := newManager(ctx, &localSystem{Options: o, releaseLock: func() {}}, o.folder(), nil, o.Log)
		err := m.remove(ctx)
		return m.facts.Dialog.Items, err
	}
	return removeThroughManager(ctx, o.folder())
}

func removeThroughManager(ctx context.Context, folder string) ([]string, error) {
	var relay relayEndpoint
	if err := readJSON(folder, relayFile, &relay); err != nil {
		return nil, fmt.Errorf("cannot find the running setup manager: %w; close ComfyUI and `distorch setup`, and try again", err)
	}
	for action, isConfirmed := "", false; backoff.Sleep(ctx, startPollInterval/5); {
		reply, err := relay.call(ctx, Request{Action: action}, nil)
		switch s := reply.Screen; {
		case s.State == screen.Removed, err != nil && !exists(folder, relayFile):
			return s.Items, nil
		case err != nil:
			return nil, fmt.Errorf("the running setup manager does not answer: %w; try again", err)
		case s.State == screen.External, s.State == screen.Confirming:
			return nil, errors.New("distorch is pairing, or runs as `distorch up` or `distorch agent`; stop that first")
		case s.State == screen.Failed && isConfirmed:
			return nil, errors.New(s.Text)
		case flow.Offers(s, flow.ConfirmRemove):
			action, isConfirmed = flow.ConfirmRemove, true
		case flow.Offers(s, flow.Remove):
			action = flow.Remove
		case flow.Offers(s, flow.Cancel) && s.State != screen.Removing:
			action = flow.Cancel
		default:
			action = ""
		}
	}
	return nil, context.Cause(ctx)
}
