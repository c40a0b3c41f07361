// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package comfyui is a client of ComfyUI's HTTP API. It queues small workflows that
// encode a prompt or decode a latent.
//
// The run command imports it.
package comfyui

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"mime/multipart"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/internal/base/network"
)

const (
	maxAnswer       = 64 << 20 // of JSON; the list of all nodes has a few MB
	maxFile         = 1 << 30
	pollInterval    = 250 * time.Millisecond
	responseTimeout = 30 * time.Second // for an answer to begin
)

// Node is one of a prompt; inputs are values or links made by From.
type Node struct {
	Class  string         `json:"class_type"`
	Inputs map[string]any `json:"inputs"`
}

// From is the output of another node of the prompt.
func From(node string, output int) []any { return []any{node, output} }

// File is one that a ComfyUI keeps.
type File struct {
	Name      string `json:"filename"`
	Subfolder string `json:"subfolder"`
	Type      string `json:"type"`
}

// Client is a ComfyUI.
type Client struct {
	base *url.URL
	http *http.Client
}

// New takes the address that a browser opens.
func New(address string) (*Client, error) {
	if !strings.Contains(address, "://") {
		address = "http://" + address
	}
	u, err := url.Parse(address)
	if err != nil || u.Host == "" || u.Scheme != "http" && u.Scheme != "https" {
		return nil, fmt.Errorf("ComfyUI's address %q: want one such as http://127.0.0.1:8188", address)
	}
	transport := http.DefaultTransport.(*http.Transport).Clone()
	transport.DialContext = network.Dialer{Timeout: 30 * time.Second, KeepAlive: 30 * time.Second}.DialContext // as the default
	transport.Proxy = nil                                                                                      // a ComfyUI is in the local network
	transport.ResponseHeaderTimeout = responseTimeout
	return &Client{base: u, http: &http.Client{Transport: transport}}, nil
}

// UnreachableError reports that no ComfyUI answers at an address.
type UnreachableError struct {
	Address string
	Err     error
}

func (e *UnreachableError) Error() string {
	return fmt.Sprintf("ComfyUI at %s: %v; start it, or correct the address", e.Address, e.Err)
}

func (e *UnreachableError) Unwrap() error { return e.Err }

// call asks for a path and reads at most limit bytes.
func (c *Client) call(ctx context.Context, method, path string, query url.Values, kind string, body io.Reader, limit int64) (status int, answer []byte, err error) {
	u := c.base.JoinPath("api", path)
	u.RawQuery = query.Encode()
	req, err := http.NewRequestWithContext(ctx, method, u.String(), body)
	if err != nil {
		return 0, nil, err
	}
	if kind != "" {
		req.Header.Set("Content-Type", kind)
	}
	res, err := c.http.Do(req)
	if err != nil {
		if inner, ok := errors.AsType[*url.Error](err); ok {
			err = inner.Err
		}
		return 0, nil, &UnreachableError{c.base.Host, err}
	}
	defer res.Body.Close()
	answer, err = io.ReadAll(io.LimitReader(res.Body, limit+1))
	switch {
	case err != nil:
		return 0, nil, &UnreachableError{c.base.Host, err}
	case int64(len(answer)) > limit:
		return 0, nil, fmt.Errorf("ComfyUI at %s: %s has more than %d bytes", c.base.Host, path, limit)
	}
	return res.StatusCode, answer, nil
}

func (c *Client) json(ctx context.Context, method, path string, body io.Reader, into any) error {
	status, answer, err := c.call(ctx, method, path, nil, "application/json", body, maxAnswer)
	if err != nil {
		return err
	}
	if status != http.StatusOK {
		return fmt.Errorf("ComfyUI at %s: %s: %s", c.base.Host, path, describeRejection(status, answer))
	}
	if err := json.Unmarshal(answer, into); err != nil {
		return &UnreachableError{c.base.Host, fmt.Errorf("the answer to %s is not a ComfyUI's", path)}
	}
	return nil
}

// describeRejection returns ComfyUI's reasons for rejecting a prompt.
func describeRejection(status int, answer []byte) string {
	type problem struct{ Message, Details string }
	var said struct {
		Error problem `json:"error"`
		Nodes map[string]struct {
			Class  string    `json:"class_type"`
			Errors []problem `json:"errors"`
		} `json:"node_errors"`
	}
	if json.Unmarshal(answer, &said) != nil || said.Error.Message == "" {
		return http.StatusText(status)
	}
	var text strings.Builder
	text.WriteString(strings.TrimSpace(said.Error.Message + " " + said.Error.Details))
	for _, n := range said.Nodes {
		for _, e := range n.Errors {
			fmt.Fprintf(&text, "; %s: %s %s", n.Class, e.Message, e.Details)
		}
	}
	return text.String()
}

// Choices are the values that a node's input may have, such as the files of a loader;
// none where the ComfyUI has no such node.
func (c *Client) Choices(ctx context.Context, class, input string) ([]string, error) {
	var nodes map[string]struct {
		Input struct {
			Required map[string][]json.RawMessage `json:"required"`
		} `json:"input"`
	}
	if err := c.json(ctx, http.MethodGet, "object_info/"+class, nil, &nodes); err != nil {
		return nil, err
	}
	form := nodes[class].Input.Required[input]
	var names []string
	if len(form) == 0 {
		return nil, nil
	}
	if json.Unmarshal(form[0], &names) == nil {
		return names, nil
	}
	var more struct {
		Options []string `json:"options"` // as newer nodes say it
	}
	if len(form) > 1 && json.Unmarshal(form[1], &more) == nil {
		return more.Options, nil
	}
	return nil, nil
}

// Run waits for a prompt and gives the files that its nodes wrote, under the key.
func (c *Client) Run(ctx context.Context, prompt map[string]Node, key string) ([]File, error) {
	body, err := json.Marshal(map[string]any{"prompt": prompt})
	if err != nil {
		return nil, err
	}
	var queued struct {
		ID string `json:"prompt_id"`
	}
	if err := c.json(ctx, http.MethodPost, "prompt", bytes.NewReader(body), &queued); err != nil {
		return nil, err
	}
	tick := time.NewTicker(pollInterval)
	defer tick.Stop()
	for gone := false; ; {
		files, done, err := c.outcome(ctx, queued.ID, key)
		if err != nil || done {
			return files, err
		}
		if gone {
			return nil, fmt.Errorf("ComfyUI at %s: the prompt was taken out of its queue", c.base.Host)
		}
		// What leaves the queue by being done is in the history at the next look.
		code, queue, err := c.call(ctx, http.MethodGet, "queue", nil, "", nil, maxAnswer)
		gone = err == nil && code == http.StatusOK && !bytes.Contains(queue, []byte(queued.ID))
		select {
		case <-tick.C:
		case <-ctx.Done():
			c.dequeue(queued.ID)
			return nil, context.Cause(ctx)
		}
	}
}

// dequeue removes an abandoned prompt from ComfyUI's queue.
func (c *Client) dequeue(id string) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	body, _ := json.Marshal(map[string]any{"delete": []string{id}})
	_, _, _ = c.call(ctx, http.MethodPost, "queue", nil, "application/json", bytes.NewReader(body), maxAnswer) //nolint:errcheck // it is a courtesy
}

func (c *Client) outcome(ctx context.Context, id, key string) (files []File, done bool, err error) {
	var history map[string]struct {
		Outputs map[string]map[string]json.RawMessage `json:"outputs"`
		Status  struct {
			Text     string              `json:"status_str"`
			Messages [][]json.RawMessage `json:"messages"`
		} `json:"status"`
	}
	if err := c.json(ctx, http.MethodGet, "history/"+url.PathEscape(id), nil, &history); err != nil {
		return nil, false, err
	}
	entry, there := history[id]
	if !there {
		return nil, false, nil
	}
	for _, m := range entry.Status.Messages {
		var kind string
		var what struct {
			Node    string `json:"node_type"`
			Message string `json:"exception_message"`
		}
		if len(m) == 2 && json.Unmarshal(m[0], &kind) == nil && kind == "execution_error" && json.Unmarshal(m[1], &what) == nil {
			return nil, true, fmt.Errorf("ComfyUI at %s: %s: %s", c.base.Host, what.Node, strings.TrimSpace(what.Message))
		}
	}
	if entry.Status.Text == "error" {
		return nil, true, fmt.Errorf("ComfyUI at %s: the prompt was interrupted there", c.base.Host)
	}
	for _, node := range entry.Outputs {
		var found []File
		if json.Unmarshal(node[key], &found) == nil {
			files = append(files, found...)
		}
	}
	if len(files) == 0 {
		return nil, true, fmt.Errorf("ComfyUI at %s: the prompt wrote no file", c.base.Host)
	}
	return files, true, nil
}

// Fetch reads a file.
func (c *Client) Fetch(ctx context.Context, f File) ([]byte, error) {
	query := url.Values{"filename": {f.Name}, "subfolder": {f.Subfolder}, "type": {f.Type}}
	status, answer, err := c.call(ctx, http.MethodGet, "view", query, "", nil, maxFile)
	if err == nil && status != http.StatusOK {
		err = fmt.Errorf("ComfyUI at %s: file %s: %s", c.base.Host, f.Name, http.StatusText(status))
	}
	return answer, err
}

// Put writes a file into ComfyUI's input folder and gives its name there.
func (c *Client) Put(ctx context.Context, name string, content []byte) (string, error) {
	var body bytes.Buffer
	form := multipart.NewWriter(&body)
	part, err := form.CreateFormFile("image", name)
	if err == nil {
		_, err = part.Write(content)
	}
	if err = errors.Join(err, form.WriteField("overwrite", "true"), form.Close()); err != nil {
		return "", err
	}
	status, answer, err := c.call(ctx, http.MethodPost, "upload/image", nil, form.FormDataContentType(), &body, maxAnswer)
	if err != nil {
		return "", err
	}
	var put struct{ Name string }
	if json.Unmarshal(answer, &put) != nil || status != http.StatusOK || put.Name == "" {
		return "", fmt.Errorf("ComfyUI at %s rejected the upload of the latent: %s", c.base.Host, http.StatusText(status))
	}
	return put.Name, nil
}

// Pick is the file whose name has the part: its whole name without the ending, or the
// shortest with it.
func Pick(files []string, part string) (string, bool) {
	stem := func(f string) string {
		f = f[strings.LastIndexAny(f, `/\`)+1:]
		if i := strings.LastIndexByte(f, '.'); i > 0 {
			f = f[:i]
		}
		return strings.ToLower(f)
	}
	part = strings.ToLower(part)
	if i := slices.IndexFunc(files, func(f string) bool { return stem(f) == part }); i >= 0 {
		return files[i], true
	}
	best := ""
	for _, f := range files {
		if len(part) > 2 && strings.Contains(stem(f), part) && (best == "" || len(f) < len(best)) {
			best = f
		}
	}
	return best, best != ""
}
