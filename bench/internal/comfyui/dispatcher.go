// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfyui

import (
	"context"
	"fmt"
	"net/url"
	"time"

	"golang.org/x/sync/errgroup"
)

// Dispatched is the result of Dispatch.
type Dispatched struct {
	Seconds float64 // from the first submission until the last file was downloaded
	Prompts []int   // the number that each server has computed
}

// Dispatch gives each prompt to the next idle server, as SwarmUI does, and downloads the saved files. The first prompts
// go to the servers in their order. A server gets its next prompt without waiting for the download.
func Dispatch(ctx context.Context, servers []*Server, prompts []Graph) (Dispatched, error) {
	servers = servers[:min(len(servers), len(prompts))]
	waiting := make(chan Graph, len(prompts))
	for _, prompt := range prompts[len(servers):] {
		waiting <- prompt
	}
	close(waiting)
	counts := make([]int, len(servers))
	begin := time.Now()
	group, ctx := errgroup.WithContext(ctx)
	for i, server := range servers {
		group.Go(func() error {
			for prompt := prompts[i]; prompt != nil; prompt = <-waiting {
				var timeline Timeline
				if err := server.Follow(ctx, &timeline, []Graph{prompt}); err != nil {
					return err
				}
				if len(timeline.Files) == 0 {
					return fmt.Errorf("a prompt on %s saved no file", server.url)
				}
				counts[i]++
				for _, file := range timeline.Files {
					group.Go(func() error { return server.download(ctx, file) })
				}
			}
			return nil
		})
	}
	err := group.Wait()
	return Dispatched{Seconds: time.Since(begin).Seconds(), Prompts: counts}, err
}

// download reads a saved file, and discards it.
func (c *Server) download(ctx context.Context, file SavedFile) error {
	query := url.Values{"filename": {file.Filename}, "subfolder": {file.Subfolder}}
	return c.Call(ctx, "/view?"+query.Encode(), nil, nil)
}
