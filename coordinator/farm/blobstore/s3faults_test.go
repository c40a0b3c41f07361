// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package blobstore

import (
	"bytes"
	"crypto/md5" //nolint:gosec // S3's checksum
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"runtime"
	"strings"
	"sync"
	"testing"
	"time"
)

// fakeS3 is a bucket with conditional writes, ranges and one multipart upload at a time.
type fakeS3 struct {
	mu      sync.Mutex
	objects map[string]fakeObject
	upload  *fakeObject // nil unless a multipart upload is open
	// fault may answer a request instead of the bucket, and then returns true. mu is held.
	fault func(w http.ResponseWriter, r *http.Request) bool
}

type fakeObject struct {
	content []byte
	header  http.Header
}

func openFakeS3(t *testing.T) (*fakeS3, *bucket) {
	t.Helper()
	f := &fakeS3{objects: map[string]fakeObject{}}
	b := openMockS3(t, time.Minute, func(w http.ResponseWriter, r *http.Request) {
		f.mu.Lock()
		defer f.mu.Unlock()
		if f.fault == nil || !f.fault(w, r) {
			f.serve(w, r)
		}
	}).(*bucket)
	b.cfg.TempDir = t.TempDir()
	return f, b
}

func (f *fakeS3) setFault(fault func(http.ResponseWriter, *http.Request) bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.fault = fault
}

func writeS3Error(w http.ResponseWriter, status int, code string) bool {
	w.WriteHeader(status)
	fmt.Fprintf(w, "<Error><Code>%s</Code><Message>the-access-key</Message></Error>", code)
	return true
}

func (f *fakeS3) serve(w http.ResponseWriter, r *http.Request) {
	key, query := strings.TrimPrefix(r.URL.Path, "/studio/"), r.URL.Query()
	body, _ := io.ReadAll(r.Body)
	stored, exists := f.objects[key]
	sum := md5.Sum(body) //nolint:gosec // S3's checksum
	switch {
	case r.Method == http.MethodPut && len(body) > 0 && r.Header.Get("Content-Md5") != base64.StdEncoding.EncodeToString(sum[:]):
		writeS3Error(w, http.StatusBadRequest, "BadDigest")
	case query.Has("uploads"):
		f.upload = &fakeObject{header: r.Header}
		io.WriteString(w, "<InitiateMultipartUploadResult><UploadId>1</UploadId></InitiateMultipartUploadResult>")
	case query.Has("uploadId") && f.upload == nil:
		writeS3Error(w, http.StatusNotFound, "NoSuchUpload")
	case query.Has("partNumber"):
		f.upload.content = append(f.upload.content, body...)
	case exists && r.Header.Get("If-None-Match") == "*":
		writeS3Error(w, http.StatusPreconditionFailed, "PreconditionFailed")
	case r.Method == http.MethodPost:
		f.objects[key], f.upload = *f.upload, nil
		io.WriteString(w, "<CompleteMultipartUploadResult><Bucket>studio</Bucket></CompleteMultipartUploadResult>")
	case r.Method == http.MethodPut:
		f.objects[key] = fakeObject{body, r.Header}
	case r.Method == http.MethodDelete:
		if f.upload = nil; !query.Has("uploadId") {
			delete(f.objects, key)
		}
		w.WriteHeader(http.StatusNoContent)
	case !exists:
		writeS3Error(w, http.StatusNotFound, "NoSuchKey")
	default:
		w.Header().Set("ETag", `"`+stored.header.Get(writeIDHeader)+`"`)
		w.Header()[writeIDHeader], w.Header()[checksumHeader] = stored.header[writeIDHeader], stored.header[checksumHeader]
		http.ServeContent(w, r, "", time.Unix(1, 0), bytes.NewReader(stored.content))
	}
}

func TestOneFailingObjectIsNotAnOutage(t *testing.T) {
	for code, status := range map[string]int{"InternalError": 500, "SlowDownRead": 503, "AccessDenied": 403, "InvalidObjectState": 403} {
		f, b := openFakeS3(t)
		for _, isOutage := range []bool{false, true} {
			f.setFault(func(w http.ResponseWriter, r *http.Request) bool {
				return (isOutage || r.URL.Path == "/studio/bodies/a") && writeS3Error(w, status, code)
			})
			_, getErr := b.Get(t.Context(), "bodies/a")
			for _, err := range []error{getErr, PutBytes(t.Context(), b, "bodies/a", nil), b.Delete(t.Context(), "bodies/a")} {
				text := fmt.Sprint(err)
				if errors.Is(err, ErrUnreachable) != isOutage || !strings.Contains(text, code) || strings.Contains(text, "-key") || !isOutage && !strings.Contains(text, "bodies/a") {
					t.Errorf("%s, outage %v: %v", code, isOutage, err)
				}
			}
		}
		if len(f.objects) != 0 {
			t.Errorf("probes left %v", f.objects)
		}
	}
}

func TestFailingWritesAreAnOutageEvenIfReadsWork(t *testing.T) {
	f, b := openFakeS3(t)
	f.setFault(func(w http.ResponseWriter, r *http.Request) bool {
		return r.Method == http.MethodPut && writeS3Error(w, http.StatusInternalServerError, "InternalError")
	})
	requireError(t, PutBytes(t.Context(), b, "a", nil), ErrUnreachable, "InternalError")
}

func TestTransientErrorsAreRetried(t *testing.T) {
	for _, c := range []struct {
		status, times int
		code          string
	}{{503, 10, "SlowDown"}, {429, 10, "TooManyRequests"}, {409, 3, "ConditionalRequestConflict"}, {500, 3, "InternalError"}, {200, 2, "InternalError"}} {
		f, b := openFakeS3(t)
		f.setFault(func(w http.ResponseWriter, _ *http.Request) bool {
			c.times--
			return c.times >= 0 && writeS3Error(w, c.status, c.code)
		})
		if err := Create(t.Context(), b, "a", strings.NewReader("x"), 1); err != nil {
			t.Errorf("%d %s: %v", c.status, c.code, err)
		}
		requireContent(t, b, "a", "x")
	}
}

func TestErrorInsideA200IsNotSuccess(t *testing.T) {
	f, b := openFakeS3(t)
	b.partBytes = 4
	f.setFault(func(w http.ResponseWriter, r *http.Request) bool {
		isCompletion := r.Method == http.MethodPost && r.URL.Query().Has("uploadId")
		return (isCompletion || r.URL.Query().Has("list-type")) && writeS3Error(w, http.StatusOK, "InternalError")
	})
	requireError(t, b.List(t.Context(), "", nil), ErrUnreachable, "InternalError")
	if err := PutBytes(t.Context(), b, "a", []byte("three parts")); err == nil || f.upload != nil {
		t.Errorf("a failed completion gave %v and left the upload %v", err, f.upload)
	}
}

func TestCreateIsConditionalAndSurvivesALostResponse(t *testing.T) {
	for _, partBytes := range []int64{maxPartBytes, 4} {
		f, b := openFakeS3(t)
		b.partBytes = partBytes
		f.setFault(func(w http.ResponseWriter, r *http.Request) bool {
			if r.Header.Get("If-None-Match") == "" {
				return false
			}
			f.fault = nil
			f.serve(httptest.NewRecorder(), r)
			return writeS3Error(w, http.StatusBadGateway, "BadGateway")
		})
		if err := Create(t.Context(), b, "a", strings.NewReader("first content"), -1); err != nil {
			t.Errorf("parts of %d bytes: %v", partBytes, err)
		}
		for _, content := range []string{"first content", "other content"} {
			requireError(t, Create(t.Context(), b, "a", strings.NewReader(content), -1), ErrExists, "a in s3://")
		}
		requireContent(t, b, "a", "first content")
	}
}

func TestReadResumesTheSameVersion(t *testing.T) {
	const content = "0123456789"
	f, b := openFakeS3(t)
	mustPut(t, b, "a", content)
	f.setFault(func(w http.ResponseWriter, r *http.Request) bool { // every connection breaks after 3 bytes
		whole := httptest.NewRecorder()
		f.serve(whole, r)
		maps.Copy(w.Header(), whole.Header())
		w.WriteHeader(whole.Code)
		w.Write(whole.Body.Next(3))
		return true
	})
	requireContent(t, b, "a", content)
	for want, change := range map[string]func(){
		"was replaced": func() { mustPut(t, b, "a", "9876543210") },
		"not the requested range": func() {
			f.setFault(func(_ http.ResponseWriter, r *http.Request) bool { r.Header.Del("Range"); return false })
		},
	} {
		f.setFault(nil)
		r, err := b.Get(t.Context(), "a")
		if err != nil {
			t.Fatal(err)
		}
		change()
		r.Seek(5, io.SeekStart)
		if got, err := io.ReadAll(r); len(got) > 0 || errors.Is(err, ErrUnreachable) || !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("read %q and %v, want an error with %q", got, err, want)
		}
		r.Close()
	}
}

func TestDamagedUserDataIsRefused(t *testing.T) {
	const key = UserPrefix + "default/workflows/a.json"
	f, b := openFakeS3(t)
	mustPut(t, b, key, `{"seed":2}`)
	requireContent(t, b, key, `{"seed":2}`)
	f.objects[key].content[8] ^= 1
	_, err := b.Get(t.Context(), key)
	requireError(t, err, ErrDamaged, key)
	f.objects[key].header.Del(checksumHeader) // as 0.2.0-beta.2 stored it
	requireContent(t, b, key, `{"seed":3}`)
}

type zeros struct{}

func (zeros) Read(p []byte) (int, error) {
	clear(p)
	return len(p), nil
}

func TestBucketBufferLeavesSpaceForEtcd(t *testing.T) {
	_, b := openFakeS3(t)
	disk := &smallDisk{total: 8 << 20, minFree: 8 << 20}
	b.readSpace = disk.readSpace
	err := b.Put(t.Context(), "files/output/a", io.LimitReader(zeros{}, 7<<20), -1)
	if !IsDiskFull(err) || errors.Is(err, ErrFull) || disk.minFree < 2<<20 {
		t.Errorf("got %v with %d bytes free, want a full disk that does not make the caller evict", err, disk.minFree)
	}
}

func TestLargeBlobIsOneConditionalRequestInLittleMemory(t *testing.T) {
	const size = 48 << 20
	s := openMockS3(t, time.Minute, func(w http.ResponseWriter, r *http.Request) {
		if n, _ := io.Copy(io.Discard, r.Body); n != size || r.Header.Get("If-None-Match") != "*" {
			writeS3Error(w, http.StatusBadRequest, "InvalidRequest")
		}
	})
	s.(*bucket).cfg.TempDir = t.TempDir()
	for _, s := range []Store{s, openTestFolder(t, t.TempDir())} {
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		err := Create(t.Context(), s, "a", io.LimitReader(zeros{}, size), -1)
		runtime.ReadMemStats(&after)
		if allocated := after.TotalAlloc - before.TotalAlloc; err != nil || allocated > size/2 {
			t.Errorf("%s allocated %d MiB: %v", s, allocated>>20, err)
		}
	}
}
