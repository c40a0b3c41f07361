// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfyui

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
)

// Dispatched is the result of Dispatch. It has an entry for each prompt, in their order.
type Dispatched []DispatchedPrompt

// DispatchedPrompt tells where a prompt ran, and when its result arrived.
type DispatchedPrompt struct {
	Server  int
	Seconds float64 // from the first submission until its last file was downloaded
}

// Seconds returns the time until all results had arrived. A dispatcher never looks ahead, so the first prompts of a
// queue take as long as a queue of only those prompts.
func (d Dispatched) Seconds() (seconds float64) {
	for _, prompt := range d {
		seconds = max(seconds, prompt.Seconds)
	}
	return seconds
}

// CountByServer returns the number of prompts that each server has computed.
func (d Dispatched) CountByServer() (counts []int) {
	for _, prompt := range d {
		for len(counts) <= prompt.Server {
			counts = append(counts, 0)
		}
		counts[prompt.Server]++
	}
	return counts
}

// Dispatch gives each prompt to the next idle server, as SwarmUI does, and downloads the saved files. The first prompts
// go to the servers in their order. A server gets its next prompt without waiting for the download.
func Dispatch(ctx context.Context, servers []*Server, prompts []Graph) (Dispatched, error) {
	servers = servers[:min(len(servers), len(prompts))]
	var taken atomic.Int64
	taken.Store(int64(len(servers)))
	results := make(Dispatched, len(prompts))
	begin := time.Now()
	group, ctx := errgroup.WithContext(ctx)
	for i, server := range servers {
		group.Go(func() error {
			for next := i; next < len(prompts); next = int(taken.Add(1)) - 1 {
				var timeline Timeline
				if err := server.Follow(ctx, &timeline, prompts[next:next+1]); err != nil {
					return err
				}
				if len(timeline.Files) == 0 {
					return fmt.Errorf("a prompt on %s saved no file", server.URL)
				}
				result := &results[next]
				group.Go(func() (err error) {
					for _, file := range timeline.Files {
						err = errors.Join(err, server.download(ctx, file))
					}
					*result = DispatchedPrompt{Server: i, Seconds: time.Since(begin).Seconds()}
					return err
				})
			}
			return nil
		})
	}
	return results, group.Wait()
}

// download reads a saved file, and discards it.
func (c *Server) download(ctx context.Context, file SavedFile) error {
	query := url.Values{"filename": {file.Filename}, "subfolder": {file.Subfolder}}
	return c.Call(ctx, "/api/view?"+query.Encode(), nil, nil)
}
