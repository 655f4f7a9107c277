import pg from './pg.js'

export const { fenced } = pg
