// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package plan

import "context"

// untilInterrupted returns the result of a search, or the cause of ctx's end as soon as it ends. The search's budget
// must watch ctx too. The search then ends at its next check, which can be seconds away on hundreds of nodes.
func untilInterrupted[T any](ctx context.Context, search func() (T, error)) (T, error) {
	var result T
	done := make(chan error, 1)
	go func() {
		var err error
		result, err = search()
		done <- err
	}()
	select {
	case err := <-done:
		if ctx.Err() == nil {
			return result, err
		}
	case <-ctx.Done():
	}
	var zero T
	return zero, context.Cause(ctx)
}
