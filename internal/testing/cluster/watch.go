// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cluster

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net/http"
)

// Watcher returns a client whose token has the scope watch.
func (c *Cluster) Watcher(ctx context.Context) (*Web, error) {
	return c.newWeb(ctx, "--client", "watcher", "--scopes", "watch")
}

// Watch reads GET /v1/watch as an open page does. It returns once the snapshot has begun to arrive.
// stop ends the stream and returns the number of bytes that it carried.
func (w *Web) Watch(ctx context.Context) (stop func() int64, err error) {
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, "https://"+w.connection.Addresses[int(w.at.Load())%len(w.connection.Addresses)]+"/v1/watch", nil)
	if err != nil {
		return nil, err
	}
	r.Header.Set("Authorization", "Bearer "+w.connection.Secret)
	res, err := w.http.Do(r) //nolint:bodyclose // stop closes it
	if err != nil {
		return nil, err
	}
	body, read := bufio.NewReader(res.Body), make(chan int64)
	_, err = body.Peek(1)
	go func() {
		n, _ := io.Copy(io.Discard, body) //nolint:errcheck // it ends when the body is closed
		read <- n
	}()
	stop = func() int64 {
		_ = res.Body.Close() //nolint:errcheck // nothing was written
		return <-read
	}
	if err != nil || res.StatusCode != http.StatusOK {
		stop()
		return nil, fmt.Errorf("GET /v1/watch gave no snapshot: %s", res.Status)
	}
	return stop, nil
}
