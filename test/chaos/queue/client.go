// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build linux

package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"mime/multipart"
	"net/http"
	"sync"
	"time"

	"github.com/coder/websocket"
)

// workflow is a prompt with a seed in the place of its %d.
const workflow = `{
"1": {"class_type": "UNETLoader", "inputs": {"unet_name": "flux.safetensors", "weight_dtype": "default"}},
"2": {"class_type": "CLIPLoader", "inputs": {"clip_name": "clip.safetensors", "type": "sd3"}},
"3": {"class_type": "CLIPTextEncode", "inputs": {"text": "a red circle", "clip": ["2", 0]}},
"4": {"class_type": "EmptySD3LatentImage", "inputs": {"width": 64, "height": 64, "batch_size": 1}},
"5": {"class_type": "KSampler", "inputs": {"seed": %d, "steps": 4, "cfg": 4.0, "sampler_name": "euler", "scheduler": "simple",
      "denoise": 1.0, "model": ["1", 0], "positive": ["3", 0], "negative": ["3", 0], "latent_image": ["4", 0]}},
"6": {"class_type": "VAELoader", "inputs": {"vae_name": "vae.safetensors"}},
"7": {"class_type": "VAEDecode", "inputs": {"samples": ["5", 0], "vae": ["6", 0]}},
"8": {"class_type": "SaveImage", "inputs": {"images": ["7", 0], "filename_prefix": "chaos"}}}`

const retryInterval = 50 * time.Millisecond

// api is a client of ComfyUI's API.
type api struct{ address string }

// errNotFound is wrapped by the error for an answer with status 404.
var errNotFound = errors.New("status 404")

// call returns the body of an answer with status 200.
func (a api) call(ctx context.Context, method, path string, body []byte) ([]byte, error) {
	return a.send(ctx, method, path, "application/json", bytes.NewReader(body))
}

func (a api) send(ctx context.Context, method, path, contentType string, body io.Reader) ([]byte, error) {
	req, err := http.NewRequestWithContext(ctx, method, "http://"+a.address+path, body)
	if err != nil {
		return nil, err
	}
	req.Header.Set("Content-Type", contentType)
	req.Close = true
	res, err := http.DefaultClient.Do(req)
	if err != nil {
		return nil, err
	}
	defer res.Body.Close()
	answer, err := io.ReadAll(res.Body)
	if err == nil && res.StatusCode == http.StatusNotFound {
		err = fmt.Errorf("%s %s: %w: %.200s", method, path, errNotFound, answer)
	} else if err == nil && res.StatusCode != http.StatusOK {
		err = fmt.Errorf("%s %s: status %d: %.200s", method, path, res.StatusCode, answer)
	}
	return answer, err
}

// submit sends the body of a prompt, and returns its id.
func (a api) submit(ctx context.Context, body []byte) (string, error) {
	answer, err := a.call(ctx, http.MethodPost, "/api/prompt", body)
	var accepted struct {
		ID string `json:"prompt_id"`
	}
	if err == nil {
		err = json.Unmarshal(answer, &accepted)
	}
	return accepted.ID, err
}

// upload stores an input file, and overwrites any file of that name.
func (a api) upload(ctx context.Context, name string, content []byte) error {
	body, contentType := uploadForm(name, content, map[string]string{"overwrite": "true"})
	_, err := a.send(ctx, http.MethodPost, "/api/upload/image", contentType, body)
	return err
}

// uploadForm returns the body of an upload. Its errors are ignored, because writing to memory cannot fail.
func uploadForm(name string, content []byte, fields map[string]string) (body *bytes.Buffer, contentType string) {
	body = new(bytes.Buffer)
	form := multipart.NewWriter(body)
	for key, value := range fields {
		_ = form.WriteField(key, value)
	}
	part, _ := form.CreateFormFile("image", name)
	_, _ = part.Write(content)
	_ = form.Close()
	return body, form.FormDataContentType()
}

// outcome is the part of a history entry that the checks read.
type outcome struct {
	Status  struct{ Completed bool }
	Outputs map[string]struct{ Images []struct{ Filename string } }
}

func (a api) historyEntry(ctx context.Context, id string) (string, error) {
	answer, err := a.call(ctx, http.MethodGet, "/api/history/"+id, nil)
	if err != nil {
		return "", err
	}
	var entries map[string]json.RawMessage
	if err := json.Unmarshal(answer, &entries); err != nil || entries[id] == nil {
		return "", errors.Join(err, errors.New("it is not in the history"))
	}
	return string(entries[id]), nil
}

func (a api) awaitEmptyQueue(ctx context.Context) error {
	return retry(ctx, func() error {
		answer, err := a.call(ctx, http.MethodGet, "/api/prompt", nil)
		var status struct {
			Info map[string]int `json:"exec_info"`
		}
		if err == nil && (json.Unmarshal(answer, &status) != nil || status.Info["queue_remaining"] != 0) {
			err = fmt.Errorf("the queue does not become empty: %s", answer)
		}
		return err
	})
}

// retry calls attempt until it succeeds. When ctx ends, it returns the last complete attempt's error.
func retry(ctx context.Context, attempt func() error) error {
	err := attempt()
	for err != nil && ctx.Err() == nil {
		sleep(ctx, retryInterval)
		if next := attempt(); next == nil || ctx.Err() == nil {
			err = next
		}
	}
	return err
}

// endCounter counts the final messages that one client gets for each prompt.
type endCounter struct {
	mu   sync.Mutex
	ends map[string]int
}

// follow reads the client's socket until ctx ends, and reconnects when it breaks.
func (c *endCounter) follow(ctx context.Context, a api, client string) {
	for ctx.Err() == nil {
		if socket, _, err := websocket.Dial(ctx, "ws://"+a.address+"/ws?clientId="+client, nil); err == nil { //nolint:bodyclose // Dial closes it
			socket.SetReadLimit(-1)
			for c.read(ctx, socket) {
			}
			_ = socket.CloseNow()
		}
		sleep(ctx, retryInterval)
	}
}

// read counts one message, and reports whether the socket is still open.
func (c *endCounter) read(ctx context.Context, socket *websocket.Conn) bool {
	_, data, err := socket.Read(ctx)
	var message struct {
		Type string
		Data struct {
			PromptID string `json:"prompt_id"`
		}
	}
	if err != nil || json.Unmarshal(data, &message) != nil { // previews are not JSON
		return err == nil
	}
	switch message.Type {
	case "execution_success", "execution_error", "execution_interrupted":
		c.mu.Lock()
		defer c.mu.Unlock()
		c.ends[message.Data.PromptID]++
	}
	return true
}

func (c *endCounter) count(id string) int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.ends[id]
}
