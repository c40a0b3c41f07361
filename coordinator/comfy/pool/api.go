// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"mime"
	"mime/multipart"
	"net/http"
	"net/textproto"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/comfy/internal/loopguard"
	"github.com/distorch/distorch/coordinator/farm/pyjson"
	"github.com/distorch/distorch/internal/base/network"
	"github.com/distorch/distorch/internal/base/plaintext"
)

// Size limits of a worker's responses.
const (
	maxInfoBytes     = 256 << 20 // object_info of a ComfyUI with hundreds of packs has some 20 MB
	maxResponseBytes = 64 << 20
	maxErrorBytes    = 64 << 10
	maxNameLen       = 1024
)

// statsPath is the route of the first request to a worker.
const statsPath = "/api/system_stats"

// ParseURL validates the address of a ComfyUI and returns its canonical form: scheme, host, port and, behind a proxy,
// a path.
func ParseURL(text string) (string, error) {
	if len(text) > 2048 {
		return "", fmt.Errorf("the URL of a ComfyUI worker has %d characters; at most 2048", len(text))
	}
	u, err := url.Parse(strings.TrimSpace(text))
	wrong := func(what string) (string, error) {
		if strings.ContainsAny(text, "@?#") { // it may contain a secret
			return "", fmt.Errorf("the worker's URL %s; give it as http://HOST:8188, and a proxy's password or token with --basic-auth-file or --bearer-token-file", what)
		}
		return "", fmt.Errorf("worker URL %.200q %s; give it as http://HOST:8188", text, what)
	}
	switch {
	case err != nil:
		return wrong("cannot be read")
	case u.Scheme != "http" && u.Scheme != "https":
		return wrong("does not begin with http:// or https://")
	case u.Hostname() == "":
		return wrong("names no host")
	case u.User != nil:
		return wrong("contains a password, which every operator could read")
	case u.RawQuery != "" || u.Fragment != "" || u.ForceQuery:
		return wrong("has a query or a fragment")
	}
	if p := u.Port(); p != "" {
		if n, err := strconv.ParseUint(p, 10, 16); err != nil || n == 0 {
			return wrong("has no usable port")
		}
	}
	u.Path = strings.TrimRight(u.Path, "/")
	return (&url.URL{Scheme: u.Scheme, Host: strings.ToLower(u.Host), Path: u.Path}).String(), nil
}

// statusError is a response with a status other than 200.
type statusError struct {
	path   string
	status int
	body   []byte
}

func (e *statusError) Error() string {
	if e.status == http.StatusUnauthorized || e.status == http.StatusForbidden && e.path == statsPath { // ComfyUI itself sends neither
		return explainDenial(e)
	}
	text := plaintext.Truncate(strings.TrimSpace(string(e.body)), 200, "...")
	return strings.TrimSpace(fmt.Sprintf("%s answered %d %s", e.path, e.status, text))
}

// isDenial reports whether the response refuses the request's credentials.
func (e *statusError) isDenial() bool {
	return e.status == http.StatusUnauthorized || e.status == http.StatusForbidden || e.status == http.StatusProxyAuthRequired
}

// api calls one ComfyUI.
type api struct {
	base string
	http *http.Client
}

func newClient(t http.RoundTripper) *http.Client {
	return &http.Client{
		Transport: t,
		// A worker is one machine, and must not redirect the coordinator to another.
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}
}

func newTransport() *http.Transport {
	return &http.Transport{
		DialContext:           network.Dialer{Timeout: 5 * time.Second, KeepAlive: 15 * time.Second}.DialContext,
		TLSHandshakeTimeout:   10 * time.Second,
		ResponseHeaderTimeout: 5 * time.Minute, // a ComfyUI that loads a model answers late
		MaxIdleConnsPerHost:   8,
		IdleConnTimeout:       90 * time.Second,
	}
}

func (a api) request(ctx context.Context, method, path string, q url.Values, contentType string, body io.Reader) (*http.Response, error) {
	target := a.base + path
	if len(q) > 0 {
		target += "?" + q.Encode()
	}
	req, err := http.NewRequestWithContext(ctx, method, target, body)
	if err != nil {
		return nil, err
	}
	if contentType != "" {
		req.Header.Set("Content-Type", contentType)
	}
	return a.http.Do(req)
}

// read sends a request and returns the response's body, which may have at most limit bytes.
func (a api) read(ctx context.Context, method, path string, q url.Values, body any, limit int64) ([]byte, error) {
	var r io.Reader
	contentType := ""
	if body != nil {
		raw, err := json.Marshal(body)
		if err != nil {
			return nil, err
		}
		r, contentType = bytes.NewReader(pyjson.Restore(raw)), "application/json"
	}
	resp, err := a.request(ctx, method, path, q, contentType, r)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	if err := loopguard.Check(resp.Header); err != nil {
		return nil, err
	}
	if resp.StatusCode != http.StatusOK {
		text, _ := io.ReadAll(io.LimitReader(resp.Body, maxErrorBytes)) //nolint:errcheck // a partial body is still shown
		return nil, &statusError{path, resp.StatusCode, pyjson.Escape(text)}
	}
	raw, err := io.ReadAll(io.LimitReader(resp.Body, limit+1))
	if err != nil {
		return nil, err
	}
	if int64(len(raw)) > limit {
		return nil, fmt.Errorf("%s: the answer is longer than %d bytes", path, limit)
	}
	return pyjson.Escape(raw), nil
}

func (a api) objectInfo(ctx context.Context) ([]byte, error) {
	return a.read(ctx, http.MethodGet, "/api/object_info", nil, nil, maxInfoBytes)
}

// connect gives distorch's node pack a connection line, which is a secret.
func (a api) connect(ctx context.Context, line string) error {
	resp, err := a.request(ctx, http.MethodPost, "/api/distorch/connection", nil, "text/plain", strings.NewReader(line))
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	switch resp.StatusCode {
	case http.StatusOK:
		return nil
	case http.StatusNotFound, http.StatusMethodNotAllowed:
		return errors.New("it has no distorch node pack; `distorch comfy install DIR` installs one into its custom_nodes")
	}
	text, _ := io.ReadAll(io.LimitReader(resp.Body, maxErrorBytes)) //nolint:errcheck // a partial body is still shown
	return &statusError{"/api/distorch/connection", resp.StatusCode, text}
}

// workerQueue has the ids of the prompts in a worker's queue.
type workerQueue struct {
	running, pending []string
	items            []queueItem // all of them, in the order in which they run
}

func (q workerQueue) has(id string) bool {
	return slices.Contains(q.running, id) || slices.Contains(q.pending, id)
}

func (a api) queue(ctx context.Context) (workerQueue, error) {
	raw, err := a.read(ctx, http.MethodGet, "/api/queue", nil, nil, maxResponseBytes)
	if err != nil {
		return workerQueue{}, err
	}
	var answer struct {
		Running []json.RawMessage `json:"queue_running"`
		Pending []json.RawMessage `json:"queue_pending"`
	}
	if err := json.Unmarshal(raw, &answer); err != nil {
		return workerQueue{}, fmt.Errorf("/api/queue: %w", err)
	}
	var q workerQueue
	for _, raw := range slices.Concat(answer.Running, answer.Pending) {
		q.items = append(q.items, parseQueueItem(raw))
	}
	slices.SortStableFunc(q.items[len(answer.Running):], func(a, b queueItem) int { return cmp.Compare(a.number, b.number) })
	for i, item := range q.items {
		if i < len(answer.Running) {
			q.running = append(q.running, item.id)
		} else {
			q.pending = append(q.pending, item.id)
		}
	}
	return q, nil
}

func (a api) stats(ctx context.Context) (json.RawMessage, error) {
	raw, err := a.read(ctx, http.MethodGet, statsPath, nil, nil, maxErrorBytes*4)
	if err != nil {
		return nil, err
	}
	if _, err := parseObject(raw); err != nil {
		return nil, fmt.Errorf("/api/system_stats: %w", err)
	}
	return raw, nil
}

// features returns the worker's feature flags.
func (a api) features(ctx context.Context) (json.RawMessage, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	raw, err := a.read(ctx, http.MethodGet, "/api/features", nil, nil, maxErrorBytes)
	if s, ok := errors.AsType[*statusError](err); ok && s.status == http.StatusNotFound {
		return nil, fmt.Errorf("%w; update its ComfyUI", err)
	}
	if err != nil {
		return nil, err
	}
	if _, err := parseObject(raw); err != nil {
		return nil, fmt.Errorf("/api/features: %w", err)
	}
	return raw, nil
}

// replacements returns the successors of removed node classes. It returns none if the worker lacks the route.
func (a api) replacements(ctx context.Context) (out map[string][]comfy.Replacement, err error) {
	raw, err := a.read(ctx, http.MethodGet, "/api/node_replacements", nil, nil, maxResponseBytes)
	if s, ok := errors.AsType[*statusError](err); ok && s.status == http.StatusNotFound {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	if err := json.Unmarshal(raw, &out); err != nil {
		return nil, fmt.Errorf("/api/node_replacements: %w", err)
	}
	return out, nil
}

// prompt queues a prompt. If the worker skips some of its outputs, it returns the errors of the invalid nodes.
func (a api) prompt(ctx context.Context, body any) (nodeErrors, error) {
	raw, err := a.read(ctx, http.MethodPost, "/api/prompt", nil, body, maxResponseBytes)
	if err != nil {
		return nil, err
	}
	var answer struct {
		PromptID string     `json:"prompt_id"`
		Nodes    nodeErrors `json:"node_errors"`
	}
	if err := json.Unmarshal(raw, &answer); err != nil || answer.PromptID == "" {
		return nil, fmt.Errorf("/api/prompt: the answer has no prompt_id or invalid node_errors: %.200s", raw)
	}
	return answer.Nodes, nil
}

// history returns the history entry of one prompt. ok is false until the prompt has ended.
func (a api) history(ctx context.Context, id string) (entry *object, ok bool, err error) {
	raw, err := a.read(ctx, http.MethodGet, "/api/history/"+url.PathEscape(id), nil, nil, maxResponseBytes)
	if err != nil {
		return nil, false, err
	}
	all, err := parseObject(raw)
	if err != nil {
		return nil, false, fmt.Errorf("/api/history: %w", err)
	}
	v, ok := all.Get(id)
	if !ok {
		return nil, false, nil
	}
	entry, ok = asObject(v)
	return entry, ok, nil
}

// withdraw takes a prompt out of the worker's queue, or interrupts it if it runs.
func (a api) withdraw(ctx context.Context, id string) error {
	_, err := a.read(ctx, http.MethodPost, "/api/queue", nil, map[string][]string{"delete": {id}}, maxErrorBytes)
	q, qerr := a.queue(ctx)
	if qerr != nil {
		return errors.Join(err, qerr)
	}
	if !slices.Contains(q.running, id) {
		return err
	}
	_, ierr := a.read(ctx, http.MethodPost, "/api/interrupt", nil, map[string]string{"prompt_id": id}, maxErrorBytes)
	return errors.Join(err, ierr)
}

func (a api) view(ctx context.Context, f file) (*http.Response, error) {
	return a.viewRange(ctx, f, comfy.View{})
}

func (a api) viewRange(ctx context.Context, f file, v comfy.View) (*http.Response, error) {
	req, err := a.viewRequest(ctx, f, v)
	if err != nil {
		return nil, err
	}
	return a.http.Do(req)
}

func (a api) viewRequest(ctx context.Context, f file, v comfy.View) (*http.Request, error) {
	name := f.Name
	if strings.HasSuffix(name, "]") { // ComfyUI removes one annotation, which must not be a part of the name
		name += " [" + f.Type + "]"
	}
	all := url.Values{"filename": {name}, "subfolder": {f.Subfolder}, "type": {f.Type}}
	for _, k := range []string{"preview", "channel"} {
		if x := v.Query.Get(k); x != "" {
			all.Set(k, x)
		}
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, a.base+"/api/view?"+all.Encode(), nil)
	if err != nil {
		return nil, err
	}
	if v.Range != "" {
		req.Header.Set("Range", v.Range)
	}
	return req, nil
}

// upload sends a file and returns its name on the worker. The name differs if the worker keeps an existing file of
// that name.
func (a api) upload(ctx context.Context, route string, f file, overwrite bool, fields map[string]string, content io.Reader) (file, error) {
	pr, pw := io.Pipe()
	form := multipart.NewWriter(pw)
	done := make(chan struct{})
	go func() {
		defer close(done)
		pw.CloseWithError(writeForm(form, f, overwrite, fields, content))
	}()
	resp, err := a.request(ctx, http.MethodPost, route, nil, form.FormDataContentType(), pr)
	pr.CloseWithError(errors.New("the worker has answered"))
	<-done
	if err != nil {
		return file{}, err
	}
	defer resp.Body.Close()
	raw, err := io.ReadAll(io.LimitReader(resp.Body, maxErrorBytes))
	if err != nil {
		return file{}, err
	}
	if resp.StatusCode != http.StatusOK {
		return file{}, &statusError{route, resp.StatusCode, raw}
	}
	var answer struct{ Name, Subfolder, Type string }
	if err := json.Unmarshal(raw, &answer); err != nil {
		return file{}, fmt.Errorf("%s: %w", route, err)
	}
	return file{Type: answer.Type, Subfolder: answer.Subfolder, Name: answer.Name}, nil
}

func writeForm(form *multipart.Writer, f file, overwrite bool, fields map[string]string, content io.Reader) error {
	set := map[string]string{"type": f.Type, "subfolder": f.Subfolder}
	if overwrite {
		set["overwrite"] = "true"
	}
	maps.Copy(set, fields)
	for k, v := range set {
		if err := form.WriteField(k, v); err != nil {
			return err
		}
	}
	part, err := form.CreatePart(textproto.MIMEHeader{"Content-Disposition": {fileDisposition(f.Name)}, "Content-Type": {"application/octet-stream"}})
	if err != nil {
		return err
	}
	if _, err := io.Copy(part, content); err != nil {
		return err
	}
	return form.Close()
}

// fileDisposition returns the Content-Disposition of an upload's file. It uses RFC 5987's encoding for
// names that ComfyUI's parser, aiohttp, would misread in a quoted string.
func fileDisposition(name string) string {
	if strings.ContainsFunc(name, func(r rune) bool { return r < ' ' || r == 0x7f || strings.ContainsRune(`;"\`, r) }) {
		return `form-data; name="image"; ` + extendedFileName(name)
	}
	return `form-data; name="image"; filename="` + name + `"`
}

// extendedFileName returns the parameter filename* of a Content-Disposition, which can hold any name.
func extendedFileName(name string) string {
	return "filename*=UTF-8''" + strings.ReplaceAll(url.QueryEscape(name), "+", "%20")
}

// contentType derives a MIME type from a file's name, as ComfyUI does.
func contentType(name string) string {
	i := strings.LastIndexByte(name, '.')
	if i < 0 {
		return "application/octet-stream"
	}
	if t := mime.TypeByExtension(strings.ToLower(name[i:])); t != "" {
		return t
	}
	return "application/octet-stream"
}
