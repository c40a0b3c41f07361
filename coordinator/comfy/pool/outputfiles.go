// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/comfy/internal/filestore"
)

// A node's output names files in two ways. The usual one is a list of objects with a filename, which must exist.
// Any other object or string is a result only if the worker has such a file.

const (
	// maxOutputDepth is the number of levels of an output that are searched for names. Each level is parsed again.
	maxOutputDepth = 8
	// clockTick is how far a file's modification time may lag behind the system's clock.
	clockTick = 20 * time.Millisecond
)

// storeOutput stores the files that a node's output names, and returns the output with the farm's names.
func (r *run) storeOutput(ctx context.Context, output json.RawMessage, n outputNode) (_ json.RawMessage, err error) {
	ui, ok := asObject(output)
	if !ok {
		return output, nil
	}
	for i, m := range ui.Members() {
		if m.Name == valuesOutput { // the values of a split prompt are not results
			continue
		}
		n.isText = m.Name == "text"
		if ui.Members()[i].Value, err = r.storeValue(ctx, m.Value, n, 0); err != nil {
			return nil, err
		}
	}
	return ui.JSON(), nil
}

// storeValue is storeOutput for one value. depth is 0 for a member of the output.
func (r *run) storeValue(ctx context.Context, value json.RawMessage, n outputNode, depth int) (_ json.RawMessage, err error) {
	if depth > maxOutputDepth || !bytes.ContainsRune(value, '"') {
		return value, nil
	}
	if text, ok := asText(value); ok {
		renamed, err := r.storePath(ctx, text, n)
		if err != nil || renamed == text {
			return value, err
		}
		return quote(renamed), nil
	}
	if items, ok := asList(value); ok {
		for i, item := range items {
			if items[i], err = r.storeValue(ctx, item, n, depth+1); err != nil {
				return nil, err
			}
		}
		return json.Marshal(items)
	}
	o, _ := asObject(value)
	if o.Text("filename") != "" {
		return r.storeFileObject(ctx, o, n, depth == 1)
	}
	for i, m := range o.Members() {
		if o.Members()[i].Value, err = r.storeValue(ctx, m.Value, n, depth+2); err != nil { // its members are not the usual list
			return nil, err
		}
	}
	return o.JSON(), nil
}

// storeFileObject stores the file of an object with a filename, and the files in the same folder that its other
// members name. Clients rarely download those, so they may be evicted.
func (r *run) storeFileObject(ctx context.Context, o *object, n outputNode, mustExist bool) (json.RawMessage, error) {
	theirs := file{Name: o.Text("filename"), Subfolder: o.Text("subfolder"), Type: cmp.Or(o.Text("type"), kindOutput)}
	store := r.fetchIfResult
	if mustExist {
		store = r.fetchOutput
	}
	ours, err := store(ctx, theirs, n)
	if err == nil && ours == (file{}) && n.isMessage {
		err = r.checkUnstoredName(ctx, theirs)
	}
	if err != nil || ours == (file{}) {
		return o.JSON(), err
	}
	n.beside = ours
	for i, m := range o.Members() {
		name, _ := asText(m.Value)
		if m.Name == "filename" || m.Name == "subfolder" || !mayBeFileName(name) || strings.ContainsAny(name, `/\`) {
			continue
		}
		companion, err := r.fetchIfResult(ctx, file{Type: theirs.Type, Subfolder: theirs.Subfolder, Name: name}, n)
		if err != nil {
			return nil, err
		}
		if companion != (file{}) {
			o.Members()[i].Value = quote(companion.Name)
		}
	}
	if ours.Name != theirs.Name {
		o.Set("filename", quote(ours.Name))
	}
	if ours.Subfolder != theirs.Subfolder {
		o.Set("subfolder", quote(ours.Subfolder))
	}
	return o.JSON(), nil
}

// storePath stores the result that a text names, and returns the text with the farm's name. The forms are those of
// ComfyUI's 3D nodes: "3d/a.glb" in the output folder, "a.glb [temp]" and "temp/a.png". Any other text is unchanged.
func (r *run) storePath(ctx context.Context, text string, n outputNode) (string, error) {
	for _, form := range []struct{ prefix, kind string }{{kindTemp + "/", kindTemp}, {"", kindOutput}} {
		rest, hasPrefix := strings.CutPrefix(text, form.prefix)
		if !hasPrefix || len(rest) > maxNameLen {
			continue
		}
		theirs, err := comfy.ParseFileName(rest, form.kind)
		if err != nil || !mayBeFileName(theirs.Name) || strings.Contains(rest, "://") {
			continue
		}
		switch ours, err := r.fetchIfResult(ctx, theirs, n); {
		case err != nil || ours == theirs:
			return text, err
		case ours != file{}:
			return form.prefix + formatAnnotated(ours, rest), nil
		}
	}
	return text, nil
}

func mayBeFileName(name string) bool {
	return len(name) <= maxNameLen && !strings.ContainsRune(name, '\n') && fileExtension.MatchString(name)
}

// fetchAndNote is fetch, and records the farm's name for later texts of this run.
func (r *run) fetchAndNote(ctx context.Context, theirs file, n outputNode) (file, error) {
	ours, err := r.fetch(ctx, theirs, n)
	if err != nil {
		return file{}, fmt.Errorf("copy %s: %w", filestore.PathOf(theirs), err)
	}
	r.fetched[withSlashes(filestore.PathOf(theirs))] = ours
	r.collected = append(r.collected, ours)
	return ours, nil
}

// fetchOutput is fetchAndNote, but does not store a file again that a message has named and that is unchanged.
func (r *run) fetchOutput(ctx context.Context, theirs file, n outputNode) (file, error) {
	if earlier, ok := r.announced[theirs]; ok && !n.isCached {
		if exists, etag, err := r.findFile(ctx, theirs); err == nil && exists && etag == earlier.etag {
			r.noteOutput(theirs, earlier.ours, n)
			r.collected = append(r.collected, earlier.ours)
			return earlier.ours, nil
		}
	}
	return r.fetchAndNote(ctx, theirs, n)
}

// fetchIfResult is fetch for a name that may be a mere text. It returns the zero value unless that names a result.
func (r *run) fetchIfResult(ctx context.Context, theirs file, n outputNode) (file, error) {
	if _, err := filestore.ResultName(theirs); err != nil || theirs.Type == kindInput {
		return file{}, nil //nolint:nilerr // it is a text
	}
	var exists bool
	var etag string
	err := r.retryWorker(ctx, func() (err error) {
		exists, etag, err = r.findFile(ctx, theirs)
		return err
	})
	if err != nil || !exists {
		return file{}, err
	}
	seen, _ := r.copier().lastSeen(theirs)
	if ours, ok := r.fetched[withSlashes(filestore.PathOf(theirs))]; ok && (seen.etag == "" || seen.etag == etag) {
		r.collected = append(r.collected, ours)
		return ours, nil
	}
	if n.isMessage {
		return r.fetchAnnounced(ctx, theirs, etag, n)
	}
	if mayRunAgain := n.isCached && r.rerun == nil; !mayRunAgain && !r.mayHaveWritten(theirs, etag, n.isText) {
		return file{}, nil
	}
	ours, err := r.fetchAndNote(ctx, theirs, n)
	if err == nil && n.beside != (file{}) {
		r.pool.store.AllowEviction(ours)
	}
	return ours, err
}

// findFile reports whether the worker serves a file, and returns its ETag. It also checks that a missing file is
// not due to a restart.
func (r *run) findFile(ctx context.Context, f file) (exists bool, etag string, err error) {
	ctx, _, end := r.copier().transfer(ctx)
	defer end()
	resp, err := r.api.viewRange(ctx, f, comfy.View{Range: "bytes=0-0"})
	if err != nil {
		return false, "", cmp.Or(context.Cause(ctx), err)
	}
	defer resp.Body.Close()
	switch resp.StatusCode {
	case http.StatusOK, http.StatusPartialContent, http.StatusRequestedRangeNotSatisfiable:
		return true, resp.Header.Get("Etag"), nil
	case http.StatusNotFound, http.StatusBadRequest, http.StatusForbidden, http.StatusInternalServerError: // the last, for a name that its system rejects
		return false, "", r.checkSameProcess(ctx)
	}
	return false, "", &statusError{"/api/view", resp.StatusCode, nil}
}

// mayHaveWritten reports whether a worker's file counts as this prompt's result. A name that the client has sent is
// one of the farm's, and a token must not get other clients' results. Such a file must therefore be new. So must
// the file of a displayed text, which may equal an old file's name by chance.
func (r *run) mayHaveWritten(theirs file, etag string, isText bool) bool {
	mayBeOld := !r.isClientsName(theirs) && !isText
	modified, isKnown := parseModified(etag)
	if !isKnown || r.began.IsZero() {
		return mayBeOld
	}
	return mayBeOld && r.prompt.Owner == "" || !modified.Before(r.began.Add(-clockTick))
}

// isClientsName reports whether the client's prompt contains a file's name.
func (r *run) isClientsName(f file) bool {
	_, isFound := findString(r.prompt.Graph, func(text string) bool { return strings.Contains(text, f.Name) })
	return isFound
}

// parseModified returns the modification time in an ETag of ComfyUI, which is "NANOSECONDS-SIZE" in hexadecimal.
// Last-Modified has only whole seconds.
func parseModified(etag string) (time.Time, bool) {
	digits, _, hasSize := strings.Cut(strings.Trim(strings.TrimPrefix(etag, "W/"), `"`), "-")
	nanoseconds, err := strconv.ParseInt(digits, 16, 64)
	return time.Unix(0, nanoseconds), hasSize && err == nil
}

// noteStart records the time of an "execution_start" message.
func (r *run) noteStart(data *object) {
	raw, _ := data.Get("timestamp")
	if milliseconds, err := strconv.ParseInt(string(raw), 10, 64); err == nil {
		r.began = time.UnixMilli(milliseconds)
	}
}
