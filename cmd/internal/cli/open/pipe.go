// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package open

import (
	"context"
	"io"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
)

// cancellingReader cancels a context when its reader ends or fails.
type cancellingReader struct {
	reader io.Reader
	cancel context.CancelFunc
}

func (r cancellingReader) Read(p []byte) (int, error) {
	n, err := r.reader.Read(p)
	if err != nil {
		r.cancel()
	}
	return n, err
}

// serveUntilInputEnds is Serve for a parent process, whose end closes standard input. The page's
// proxy therefore never outlives ComfyUI.
func serveUntilInputEnds(ctx context.Context, env *cmdutil.Env, cluster *Cluster, options Options) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	piped := &cmdutil.Env{Stdin: cancellingReader{env.Stdin, cancel}, Stdout: env.Stdout, Stderr: env.Stderr}
	options.Print = true
	return Serve(ctx, piped, cluster, options)
}
