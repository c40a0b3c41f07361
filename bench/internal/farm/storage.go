// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package farm

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"

	"github.com/distorch/distorch/internal/farm/blobstore"
)

// newBucketFolder returns an unused folder in the bucket of the server that test/s3 has started, and the
// environment that makes a coordinator use it.
func newBucketFolder() (cfg blobstore.S3Config, env []string, err error) {
	cfg = blobstore.S3Config{Endpoint: os.Getenv("S3_TEST_ENDPOINT"), Bucket: os.Getenv("S3_TEST_BUCKET"), Prefix: rand.Text()}
	if cfg.Endpoint == "" || cfg.Bucket == "" {
		return cfg, nil, errors.New("there is no S3 server: run `make bench-storage`, which starts one")
	}
	return cfg, []string{"DISTORCH_COMFY_S3_ENDPOINT=" + cfg.Endpoint, "DISTORCH_COMFY_S3_BUCKET=" + cfg.Bucket, "DISTORCH_COMFY_S3_PREFIX=" + cfg.Prefix}, nil
}

// submit queues one prompt and returns its id.
func (c *comfyClient) submit(ctx context.Context, graph string) (string, error) {
	var answer struct {
		ID string `json:"prompt_id"`
	}
	err := c.call(ctx, http.MethodPost, "/api/prompt", map[string]any{"prompt": json.RawMessage(graph)}, &answer)
	return answer.ID, err
}

// download writes a result to w.
func (c *comfyClient) download(ctx context.Context, name string, w io.Writer) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, c.url+"/api/view?type=output&filename="+url.QueryEscape(name), nil)
	if err != nil {
		return err
	}
	resp, err := cmp.Or(c.http, http.DefaultClient).Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return fmt.Errorf("download %s: %s", name, resp.Status)
	}
	_, err = io.Copy(w, resp.Body)
	return err
}

// checkResult returns an error unless a result has the wanted content.
func (c *comfyClient) checkResult(ctx context.Context, name string, want []byte) error {
	var got bytes.Buffer
	if err := c.download(ctx, name, &got); err != nil {
		return err
	}
	if !bytes.Equal(got.Bytes(), want) {
		return fmt.Errorf("the result %s is %.40q, want %.40q", name, got.Bytes(), want)
	}
	return nil
}

// promptOutcome is an entry of the history.
type promptOutcome struct {
	Status  json.RawMessage
	Outputs map[string]struct{ Images []struct{ Filename string } }
}

// result returns the name of the image that node 9 has saved.
func (e promptOutcome) result() (string, error) {
	images := e.Outputs["9"].Images
	if len(images) != 1 {
		return "", fmt.Errorf("a prompt has %d results instead of one: %s", len(images), e.Status)
	}
	return images[0].Filename, nil
}

// awaitResult waits for the end of a prompt, and returns the name of its result.
func (b *queueBench) awaitResult(ctx context.Context, id string) (string, error) {
	var history map[string]promptOutcome
	err := b.await(ctx, "the end of prompt "+id, func() bool {
		return b.api.call(ctx, http.MethodGet, "/api/history/"+id, nil, &history) == nil && len(history) > 0
	})
	if err != nil {
		return "", err
	}
	return history[id].result()
}
