// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

/** Playing slightly faster than frames are made removes the delay that a late chunk has caused. */
const CATCH_UP = 0.97;
const MAX_BUFFERED_CHUNKS = 3;
/** A frame that is shown later than one screen refresh restarts the schedule. */
const REFRESH_MS = 17;

/** A jitter buffer. It takes frames in bursts of a chunk, and releases them at even intervals. */
export class Playout<Frame> {
  /** The rate at which frames are made. */
  fps = 16;
  chunkFrames = 4;
  #waiting: Frame[] = [];
  #dueAt = 0;

  /** Adds a frame, and drops the oldest one if the buffer is full. */
  push(frame: Frame): void {
    if (this.#waiting.push(frame) > MAX_BUFFERED_CHUNKS * this.chunkFrames) this.#waiting.shift();
  }

  /** Returns the frame to show at a time in milliseconds, or undefined to keep the current one. */
  take(now: number): Frame | undefined {
    let frame: Frame | undefined;
    while (this.#waiting.length > 0 && now >= this.#dueAt) {
      frame = this.#waiting.shift();
      const interval = (1000 / this.fps) * Math.min(CATCH_UP, this.chunkFrames / this.#waiting.length);
      this.#dueAt = Math.max(this.#dueAt, now - REFRESH_MS) + interval;
    }
    return frame;
  }
}
